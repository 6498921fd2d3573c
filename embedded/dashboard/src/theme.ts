// The light or dark theme: the user's choice, or else the system's.
import { Store, savedStore } from "./store";

const systemIsDark = matchMedia("(prefers-color-scheme: dark)");
const choice = savedStore("clusterd.theme");

export const theme = new Store<"light" | "dark">("light");

function update(): void {
  const isDark = choice.get() ? choice.get() === "dark" : systemIsDark.matches;
  document.documentElement.dataset.theme = isDark ? "dark" : "light";
  theme.set(isDark ? "dark" : "light");
}

export function toggleTheme(): void {
  choice.set(theme.get() === "dark" ? "light" : "dark");
}

/** Returns the value of a CSS variable, for components that do not draw with CSS. */
export function cssVariable(name: string): string {
  return getComputedStyle(document.documentElement).getPropertyValue(name).trim();
}

choice.subscribe(update);
systemIsDark.addEventListener("change", update);
update();
