// Buttons and inputs.
import { LoaderCircle, type LucideIcon, Search } from "lucide-react";
import type { ComponentProps, KeyboardEvent, ReactNode } from "react";

interface ButtonProps extends ComponentProps<"button"> {
  variant?: "primary" | "danger" | "ghost";
  icon?: LucideIcon;
  busy?: boolean;
}

/** A button without text needs a `title`, which is also its accessible name. */
export function Button({ variant, icon, busy, className = "", children, ...rest }: ButtonProps) {
  const Icon = busy ? LoaderCircle : icon;
  const classes = ["button", variant && `button-${variant}`, !children && "button-icon", className];
  return (
    <button
      type="button"
      aria-label={children ? undefined : rest.title}
      aria-busy={busy}
      {...rest}
      className={classes.filter(Boolean).join(" ")}
    >
      {Icon && <Icon size={15} className={busy ? "spin" : undefined} />}
      {children}
    </button>
  );
}

export interface ChoiceProps<T extends string> {
  label: string;
  value: T;
  onChange: (value: T) => void;
  options: readonly { value: T; label: string }[];
}

export function Select<T extends string>({ label, value, onChange, options }: ChoiceProps<T>) {
  return (
    <select
      className="input"
      aria-label={label}
      title={label}
      value={value}
      onChange={(event) => onChange(event.target.value as T)}
    >
      {options.map((option) => (
        <option key={option.value} value={option.value}>
          {option.label}
        </option>
      ))}
    </select>
  );
}

export function Segmented<T extends string>({ label, value, onChange, options }: ChoiceProps<T>) {
  return (
    <div className="segmented" role="group" aria-label={label}>
      {options.map((option) => (
        <button
          key={option.value}
          type="button"
          aria-pressed={option.value === value}
          onClick={() => onChange(option.value)}
        >
          {option.label}
        </button>
      ))}
    </div>
  );
}

interface TabsProps<T extends string> {
  value: T;
  onChange: (value: T) => void;
  tabs: readonly { value: T; label: ReactNode }[];
}

function focusAdjacentTab(event: KeyboardEvent<HTMLElement>): void {
  const { nextElementSibling, previousElementSibling } = event.currentTarget;
  const target = { ArrowRight: nextElementSibling, ArrowLeft: previousElementSibling }[event.key];
  if (target instanceof HTMLElement) target.focus();
}

export function Tabs<T extends string>({ value, onChange, tabs }: TabsProps<T>) {
  return (
    <div className="tabs" role="tablist">
      {tabs.map((tab) => (
        <button
          key={tab.value}
          type="button"
          role="tab"
          aria-selected={tab.value === value}
          tabIndex={tab.value === value ? 0 : -1}
          onKeyDown={focusAdjacentTab}
          onClick={() => tab.value !== value && onChange(tab.value)}
        >
          {tab.label}
        </button>
      ))}
    </div>
  );
}

interface SearchInputProps {
  label: string;
  value: string;
  onChange: (value: string) => void;
  onSubmit?: () => void;
  placeholder?: string;
  mono?: boolean;
}

/** The "/" key focuses the first of these on a page. */
export function SearchInput({
  label,
  value,
  onChange,
  onSubmit,
  placeholder,
  mono,
}: SearchInputProps) {
  const onKeyDown = (event: KeyboardEvent<HTMLInputElement>) => {
    // An input method uses these keys itself.
    if (event.nativeEvent.isComposing) return;
    if (event.key === "Enter") onSubmit?.();
    if (event.key === "ArrowDown") {
      event.preventDefault();
      document.querySelector<HTMLElement>("main tbody a")?.focus();
    }
  };
  return (
    <div className="search">
      <Search size={14} />
      <input
        type="search"
        className={mono ? "input mono" : "input"}
        aria-label={label}
        placeholder={placeholder ?? label}
        spellCheck={false}
        autoComplete="off"
        value={value}
        onChange={(event) => onChange(event.target.value)}
        onKeyDown={onKeyDown}
      />
    </div>
  );
}

interface CheckboxProps {
  label: ReactNode;
  checked: boolean;
  onChange: (checked: boolean) => void;
}

export function Checkbox({ label, checked, onChange }: CheckboxProps) {
  return (
    <label className="checkbox">
      <input
        type="checkbox"
        checked={checked}
        onChange={(event) => onChange(event.target.checked)}
      />
      {label}
    </label>
  );
}
