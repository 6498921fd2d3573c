// The product's name and the switches for language and theme, which the login page shows too.
import { Moon, Sun } from "lucide-react";
import { defineMessages, language, locale } from "@/i18n";
import { useStore } from "@/store";
import { theme, toggleTheme } from "@/theme";
import { Button } from "@/ui";

const m = defineMessages({
  otherLanguage: ["中文", "English"],
  dark: ["Use the dark theme", "使用深色主题"],
  light: ["Use the light theme", "使用浅色主题"],
});

export function Brand() {
  return (
    <div className="brand">
      <img src="/ui/favicon.svg" alt="" width={22} height={22} />
      clusterd
    </div>
  );
}

export function Preferences() {
  const isDark = useStore(theme) === "dark";
  const other = locale() === "en" ? "zh-CN" : "en";
  return (
    <>
      <Button variant="ghost" lang={other} onClick={() => language.set(other)}>
        {m.otherLanguage}
      </Button>
      <Button
        variant="ghost"
        icon={isDark ? Sun : Moon}
        title={isDark ? m.light : m.dark}
        onClick={toggleTheme}
      />
    </>
  );
}
