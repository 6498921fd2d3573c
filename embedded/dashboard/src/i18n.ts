// Translations. A module defines its own messages, each in English and Chinese.
import { useMemo } from "react";
import { savedStore, useStore } from "./store";

export type Locale = "en" | "zh-CN";
type Message = string | ((...values: never[]) => string);

/** The user's choice, or "" to follow the browser. */
export const language = savedStore("clusterd.language");

export function locale(): Locale {
  return (language.get() || navigator.language).startsWith("zh") ? "zh-CN" : "en";
}

/** Like `useMemo`, for a value that contains messages. A change of language computes it again. */
export function useTranslated<T>(compute: () => T, deps: unknown[]): T {
  // eslint-disable-next-line react-hooks/exhaustive-deps -- the caller lists the dependencies
  return useMemo(compute, [useStore(language), ...deps]);
}

/** Returns an object whose properties are the messages in the language at the time of reading. */
export function defineMessages<T extends Record<string, [Message, Message]>>(
  messages: T,
): { readonly [K in keyof T]: T[K][0] } {
  const translated = {};
  for (const [key, [english, chinese]] of Object.entries(messages)) {
    Object.defineProperty(translated, key, { get: () => (locale() === "en" ? english : chinese) });
  }
  return translated as { [K in keyof T]: T[K][0] };
}
