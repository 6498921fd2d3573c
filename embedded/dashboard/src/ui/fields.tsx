// The labelled fields of a form.
import type { ComponentProps, ReactNode } from "react";
import { type ChoiceProps, Select } from "./controls";

interface FieldProps {
  label: string;
  hint?: string;
}

export function Field({ label, hint, children }: FieldProps & { children: ReactNode }) {
  return (
    <div>
      <label className="field">
        {label}
        {children}
      </label>
      {hint && <p className="muted field-hint">{hint}</p>}
    </div>
  );
}

interface TextFieldProps extends FieldProps, Omit<ComponentProps<"input">, "onChange"> {
  onChange: (value: string) => void;
}

export function TextField({ label, hint, onChange, ...input }: TextFieldProps) {
  return (
    <Field label={label} hint={hint}>
      <input
        className="input"
        spellCheck={false}
        autoCapitalize="none"
        // The browser shows the title when the value does not match the pattern.
        title={hint}
        {...input}
        onChange={(event) => onChange(event.target.value)}
      />
    </Field>
  );
}

export function SelectField<T extends string>({ hint, ...select }: FieldProps & ChoiceProps<T>) {
  return (
    <Field label={select.label} hint={hint}>
      <Select {...select} />
    </Field>
  );
}

interface LinesFieldProps extends FieldProps {
  value: string;
  onChange: (value: string) => void;
}

export function LinesField({ label, hint, value, onChange }: LinesFieldProps) {
  return (
    <Field label={label} hint={hint}>
      <textarea
        className="input mono"
        rows={3}
        spellCheck={false}
        autoCapitalize="none"
        autoComplete="off"
        value={value}
        onChange={(event) => onChange(event.target.value)}
      />
    </Field>
  );
}
