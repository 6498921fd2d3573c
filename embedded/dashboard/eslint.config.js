// Lint rules. Text from the cluster must never become markup, so every HTML sink is banned.
import js from "@eslint/js";
import hooks from "eslint-plugin-react-hooks";
import ts from "typescript-eslint";

const SINKS = "/^(dangerouslySetInnerHTML|innerHTML|outerHTML|insertAdjacentHTML|srcDoc)$/";

export default ts.config(
  { ignores: ["dist"] },
  js.configs.recommended,
  { files: ["scripts/*.js"], languageOptions: { globals: { URL: "readonly" } } },
  {
    files: ["**/*.ts", "**/*.tsx"],
    extends: [ts.configs.recommendedTypeChecked],
    languageOptions: { parserOptions: { projectService: true } },
    plugins: { "react-hooks": hooks },
    rules: {
      "react-hooks/rules-of-hooks": "error",
      "react-hooks/exhaustive-deps": ["error", { additionalHooks: "^useTranslated$" }],
      eqeqeq: "error",
      "max-lines": ["error", 600],
      "no-restricted-syntax": [
        "error",
        { selector: `:matches(Identifier, JSXIdentifier)[name=${SINKS}]`, message: "Render text." },
      ],
    },
  },
);
