// The frame around every page: sidebar, header and keyboard shortcuts.
import { LogOut, Menu, Plus, Search } from "lucide-react";
import { type ReactNode, useEffect, useRef, useState } from "react";
import { useOperation } from "@/api/hooks";
import { findResource, servedResources } from "@/api/resources";
import { signOut } from "@/api/session";
import { defineMessages } from "@/i18n";
import { kindTitle } from "@/objects/names";
import { Link, confirmLeaving, usePath } from "@/router";
import { useStore } from "@/store";
import { Button } from "@/ui";
import { ClusterSelect } from "./ClusterSelect";
import { NamespaceSelect } from "./NamespaceSelect";
import { SECTIONS, names, usePages } from "./navigation";
import { Palette } from "./Palette";
import { Brand, Preferences } from "./Preferences";
import { UnendedSessions } from "./UnendedSessions";

const m = defineMessages({
  goTo: ["Go to…", "跳转到…"],
  create: ["Create", "创建"],
  signOut: ["Sign out", "退出登录"],
  menu: ["Menu", "菜单"],
  skip: ["Skip to content", "跳到正文"],
  licenses: ["Licenses", "许可证"],
});

function Sidebar({ onNavigate }: { onNavigate: () => void }) {
  const path = usePath();
  const pages = usePages();
  useStore(servedResources);
  const isBelow = (to: string) =>
    path === to || path.startsWith(to === "/" ? "/applications/" : `${to}/`);
  const entry = (to: string, content: ReactNode, isCurrent = isBelow(to)) => (
    <Link key={to} to={to} aria-current={isCurrent ? "page" : undefined} onClick={onNavigate}>
      {content}
    </Link>
  );
  const isListed = SECTIONS.some(({ resources }) =>
    resources.some((id) => isBelow(`/resources/${id}`)),
  );
  return (
    <nav className="sidebar" aria-label={m.menu}>
      <Brand />
      {pages.map(({ path: to, name, icon: Icon }) =>
        entry(
          to,
          <>
            <Icon size={16} />
            {names[name]}
          </>,
        ),
      )}
      {SECTIONS.map(({ name, resources }) => (
        <section key={name}>
          <h2>{names[name]}</h2>
          {resources.map((id) => {
            const resource = findResource(id);
            return resource && entry(`/resources/${id}`, kindTitle(resource));
          })}
        </section>
      ))}
      {entry("/resources", names.allKinds, isBelow("/resources") && !isListed)}
      <a className="sidebar-footer" href="/ui/licenses.txt">
        {m.licenses}
      </a>
    </nav>
  );
}

/** Ctrl+K opens the palette, except in a terminal, and "/" focuses the page's search field. */
function useShortcuts(setPaletteOpen: (open: boolean) => void): void {
  useEffect(() => {
    const onKeyDown = (event: KeyboardEvent) => {
      const target = event.target as HTMLElement;
      if (event.defaultPrevented || target.closest("dialog, .xterm")) return;
      if (event.key === "k" && (event.ctrlKey || event.metaKey)) {
        event.preventDefault();
        setPaletteOpen(true);
      } else if (event.key === "/" && !target.closest("input, textarea, [contenteditable]")) {
        event.preventDefault();
        document.querySelector<HTMLElement>("main input[type=search]")?.focus();
      }
    };
    addEventListener("keydown", onKeyDown);
    return () => removeEventListener("keydown", onKeyDown);
  }, [setPaletteOpen]);
}

function SignOutButton() {
  const { busy, run } = useOperation();
  const onClick = () => confirmLeaving() && run(signOut);
  return <Button variant="ghost" icon={LogOut} title={m.signOut} busy={busy} onClick={onClick} />;
}

export function Shell({ user, children }: { user: string; children: ReactNode }) {
  const [isPaletteOpen, setPaletteOpen] = useState(false);
  const [isMenuOpen, setMenuOpen] = useState(false);
  const main = useRef<HTMLElement>(null);
  const path = usePath();
  useShortcuts(setPaletteOpen);
  useEffect(() => {
    main.current?.scrollTo(0, 0);
    if (document.activeElement === document.body) main.current?.focus();
  }, [path]);
  return (
    <div className={isMenuOpen ? "shell shell-menu-open" : "shell"}>
      <Button className="skip" onClick={() => main.current?.focus()}>
        {m.skip}
      </Button>
      <Sidebar onNavigate={() => setMenuOpen(false)} />
      <header className="topbar">
        <Button
          variant="ghost"
          className="menu-button"
          icon={Menu}
          title={m.menu}
          aria-expanded={isMenuOpen}
          onClick={() => setMenuOpen(!isMenuOpen)}
        />
        <div className="pickers">
          <ClusterSelect />
          <NamespaceSelect />
        </div>
        <Button className="palette-button" icon={Search} onClick={() => setPaletteOpen(true)}>
          <span className="grow">{m.goTo}</span>
          <kbd>{navigator.userAgent.includes("Mac") ? "⌘ K" : "Ctrl K"}</kbd>
        </Button>
        <span className="grow" />
        <Link to="/create" className="button">
          <Plus size={15} />
          {m.create}
        </Link>
        <Preferences />
        <span className="user truncate muted" title={user}>
          {user.replace("system:serviceaccount:", "")}
        </span>
        <SignOutButton />
      </header>
      <main ref={main} tabIndex={-1}>
        <UnendedSessions />
        {children}
      </main>
      {isPaletteOpen && <Palette onClose={() => setPaletteOpen(false)} />}
    </div>
  );
}
