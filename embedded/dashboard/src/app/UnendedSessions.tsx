// Warns of sessions that this browser has given up, but that the server still accepts.
import { useOperation } from "@/api/hooks";
import { endSessions, unendedSessions } from "@/api/session";
import { defineMessages } from "@/i18n";
import { useStore } from "@/store";
import { Button, Notice } from "@/ui";

const m = defineMessages({
  title: ["Your previous session is still valid", "之前的会话仍然有效"],
  hint: [
    "This browser has forgotten the session, but could not end it on the server. It expires within 12 hours.",
    "此浏览器已清除该会话，但未能在服务器上结束它。该会话将在 12 小时内过期。",
  ],
  retry: ["End the session", "结束会话"],
});

export function UnendedSessions() {
  const tokens = useStore(unendedSessions);
  const { busy, run } = useOperation();
  if (tokens.length === 0) return null;

  return (
    <div className="unended-sessions">
      <Notice tone="warn" title={m.title}>
        <p>{m.hint}</p>
        <Button busy={busy} onClick={() => run(() => endSessions(tokens))}>
          {m.retry}
        </Button>
      </Notice>
    </div>
  );
}
