// The login page.
import { type FormEvent, useEffect, useState } from "react";
import { ApiError, sessionExpired } from "@/api/client";
import { useOperation } from "@/api/hooks";
import { signInWithToken } from "@/api/session";
import { defineMessages } from "@/i18n";
import { useStore } from "@/store";
import { Button, Notice } from "@/ui";
import { Brand, Preferences } from "./Preferences";
import { UnendedSessions } from "./UnendedSessions";

const m = defineMessages({
  signIn: ["Sign in", "登录"],
  byLink: [
    "Run this command and open the link that it prints:",
    "运行以下命令，然后打开它输出的链接：",
  ],
  byToken: [
    "Or paste a service account token or an OpenID Connect ID token.",
    "或者粘贴 ServiceAccount 令牌或 OpenID Connect ID 令牌。",
  ],
  token: ["Token", "令牌"],
  badToken: ["The token is not valid, or has expired.", "令牌无效或已过期。"],
  badLink: ["This link was already used, or has expired.", "此链接已被使用或已过期。"],
  expired: ["Your session has ended. Sign in again.", "会话已结束，请重新登录。"],
});

export function Login({ linkError }: { linkError: ApiError | undefined }) {
  const [token, setToken] = useState("");
  const hasExpired = useStore(sessionExpired);
  const operation = useOperation();
  const error = operation.error ?? linkError;
  useEffect(() => {
    document.title = `${m.signIn} · clusterd`;
  });
  const submit = (event: FormEvent) => {
    event.preventDefault();
    const text = token.replace(/^\s*Bearer\s/i, "").replace(/\s/g, "");
    // Other characters cannot be sent in a header.
    const isText = /^[!-~]+$/.test(text);
    operation.run(() => (isText ? signInWithToken(text) : Promise.reject(new ApiError(401, ""))));
  };
  return (
    <main className="login">
      <form className="card stack" onSubmit={submit}>
        <Brand />
        <h1>{m.signIn}</h1>
        <UnendedSessions />
        {error ? (
          <Notice tone="error">
            {error.code !== 401 ? error.message : error === linkError ? m.badLink : m.badToken}
          </Notice>
        ) : (
          hasExpired && <Notice tone="info">{m.expired}</Notice>
        )}
        <p className="muted">{m.byLink}</p>
        <pre className="code-block">clusterd ctl dashboard</pre>
        <p className="muted">{m.byToken}</p>
        <input
          type="password"
          className="input"
          aria-label={m.token}
          placeholder={m.token}
          autoComplete="off"
          autoFocus
          required
          value={token}
          onChange={(event) => setToken(event.target.value)}
        />
        <Button type="submit" variant="primary" busy={operation.busy}>
          {m.signIn}
        </Button>
      </form>
      <div className="row">
        <Preferences />
      </div>
    </main>
  );
}
