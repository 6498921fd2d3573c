// The structure of a page.
import { type ReactNode, useEffect } from "react";

interface PageProps {
  title: string;
  subtitle?: ReactNode;
  /** Shown beside the title. */
  status?: ReactNode;
  actions?: ReactNode;
  /** The page does not scroll. A child with the class "fill" takes the remaining height. */
  fill?: boolean;
  children?: ReactNode;
}

export function Page({ title, subtitle, status, actions, fill, children }: PageProps) {
  useEffect(() => {
    document.title = `${title} · clusterd`;
  }, [title]);
  return (
    <div className={fill ? "page page-fill" : "page"}>
      <header className="page-header">
        <div className="page-heading">
          <div className="row">
            <h1>{title}</h1>
            {status}
          </div>
          {subtitle && <div className="muted">{subtitle}</div>}
        </div>
        {actions && <div className="toolbar">{actions}</div>}
      </header>
      {children}
    </div>
  );
}

interface CardProps {
  title?: ReactNode;
  actions?: ReactNode;
  /** The content has no padding, as a table needs. */
  flush?: boolean;
  className?: string;
  children?: ReactNode;
}

export function Card({ title, actions, flush, className = "", children }: CardProps) {
  return (
    <section className={`card ${className}`}>
      {(title || actions) && (
        <header className="card-header">
          <h2>{title}</h2>
          {actions && <div className="row">{actions}</div>}
        </header>
      )}
      <div className={flush ? "card-body card-flush" : "card-body"}>{children}</div>
    </section>
  );
}

export function Toolbar({ children }: { children: ReactNode }) {
  return <div className="toolbar">{children}</div>;
}

/** A list of labelled values. Those that are missing or empty are left out. */
export function Facts({ items }: { items: [label: string, value: ReactNode][] }) {
  const present = items.filter(([, value]) => value === 0 || Boolean(value));
  return (
    <dl className="facts">
      {present.map(([label, value], index) => (
        <div key={index}>
          <dt>{label}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}
