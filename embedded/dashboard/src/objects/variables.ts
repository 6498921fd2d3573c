// Hides the values of variables that look like credentials. The rules for names are those of
// src/model/stack_variables.rs.
export const HIDDEN = "••••••••";

const CREDENTIAL_PART = /PASSWORD|PASSWD|PASSPHRASE|SECRET|TOKEN|CREDENTIAL|APIKEY|PASS$/i;
const CREDENTIAL_WORD = /(^|[^a-z0-9])(PASS|PW|PWD|KEYS?|SALT|DSN|WEBHOOK)($|[^a-z0-9])/i;
/** Such a name stands for a credential's place or setting, as POSTGRES_PASSWORD_FILE does. */
const REFERENCE = /(^|[^a-z0-9])(FILE|PATH|DIR|ENABLED|TTL|EXPIRY|LIFETIME|LENGTH|METHOD)$/i;
const SWITCH = /^(|true|false|yes|no)$/i;

/** A flag and the next word: in a line for a shell, or in the JSON of a list of arguments. */
const FLAG_AND_VALUE =
  /(?<![\w-])(--[\w-]+)(?:( +)(?!-)('[^']*'|"[^"]*"|[^\s"]+)|(",")(?!--)((?:\\.|[^"\\])*))/g;

function isCredential(name: string, value: string): boolean {
  const namesCredential = CREDENTIAL_PART.test(name) || CREDENTIAL_WORD.test(name);
  return namesCredential && !REFERENCE.test(name) && !SWITCH.test(value);
}

/** Returns the value as it may be shown on a shared screen. */
export function maskedValue(name: string, value: string): string {
  if (isCredential(name, value)) return HIDDEN;

  return value
    .replace(FLAG_AND_VALUE, (all, flag: string, space = "", word = "", comma = "", item = "") =>
      isCredential(flag, `${word}${item}`) ? `${flag}${space}${comma}${HIDDEN}` : all,
    )
    .replace(/(:\/\/[^:/@\s]*:)\S*@/g, `$1${HIDDEN}@`)
    .replace(/((?:password|passwd|pass|pwd|secret|token|key)=)[^\s&;]+/gi, `$1${HIDDEN}`);
}

/** Returns a copy of an object in which each `{name, value}` and each argument is masked. */
export function withMaskedVariables<T>(object: T): T {
  return JSON.parse(JSON.stringify(object ?? null), function (this: unknown, key, value: unknown) {
    const { name } = this as { name?: unknown };
    if (typeof value !== "string") return value;
    if (key === "value" && typeof name === "string") return maskedValue(name, value);

    // The value of an argument such as --password is the next item.
    const before: unknown = Array.isArray(this) ? this[Number(key) - 1] : undefined;
    const flag = typeof before === "string" && /^--[\w-]+$/.test(before) ? before : "";
    return maskedValue(flag, value);
  }) as T;
}
