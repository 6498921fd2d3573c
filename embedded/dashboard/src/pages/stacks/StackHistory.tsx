// A stack's revisions with their commits, and the ways back to each.
import { ArchiveRestore, Undo2 } from "lucide-react";
import { useState } from "react";
import { formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import { RollBackDialog } from "@/objects/actions/RollBack";
import { STACKS, type Stack, type StackRevision } from "@/objects/stacks";
import { Badge, Button, Card, Empty, Prose } from "@/ui";
import { CommitName, OUTCOME_TONES, outcomeText } from "./badges";
import { useMayChange } from "./links";
import { Progress } from "./Progress";
import { RestoreStackDialog, restoreText } from "./RestoreStack";
import { RollBackWithData } from "./RollBackWithData";

const m = defineMessages({
  title: ["Revisions", "修订版本"],
  none: ["Nothing has been deployed", "尚未部署任何内容"],
  revision: [(n: number) => `Revision ${n}`, (n: number) => `修订版本 ${n}`],
  rollBack: ["Roll back", "回滚"],
  restores: [(n: number) => `Rollback to ${n}`, (n: number) => `回滚到 ${n}`],
  kept: ["Its data is kept", "其数据已保留"],
  keptUntil: [
    (time: string) => `Its data is kept until ${time}`,
    (time: string) => `其数据保留至 ${time}`,
  ],
});

interface EntryProps {
  stack: Stack;
  revision: StackRevision;
  mayChange: boolean;
  onRollBack: () => void;
}

function Entry({ stack, revision, mayChange, onRollBack }: EntryProps) {
  const { number, outcome, time, author, commit, changes, message, data, record } = revision;
  const kept =
    data && !data.isGone && (data.expires ? m.keptUntil(formatTime(data.expires)) : m.kept);

  return (
    <li aria-label={m.revision(number)}>
      <div>
        <div className="row">
          <strong>{m.revision(number)}</strong>
          <Badge tone={OUTCOME_TONES[outcome]}>{outcomeText[outcome]}</Badge>
          {revision.restores !== undefined && <Badge>{m.restores(revision.restores)}</Badge>}
        </div>
        {commit && <CommitName commit={commit} />}
        <p lang="en">{changes.join("; ")}</p>
        {message && (
          <p lang="en">
            <Prose text={message} />
          </p>
        )}
        <p className="muted">{[formatTime(time), author, kept].filter(Boolean).join(" · ")}</p>
      </div>
      {mayChange && (
        <div className="toolbar">
          {Boolean(record) && number !== stack.status?.revision && (
            <Button variant="ghost" icon={Undo2} onClick={onRollBack}>
              {m.rollBack}
            </Button>
          )}
          <RollBackWithData stack={stack} to={number} />
        </div>
      )}
    </li>
  );
}

export function StackHistory({ stack, hasData }: { stack: Stack; hasData: boolean }) {
  const mayChange = useMayChange(stack);
  const [target, setTarget] = useState<number>();
  const [isRestoring, setRestoring] = useState(false);
  const revisions = stack.status?.history?.toReversed() ?? [];

  const restore = (
    <Button icon={ArchiveRestore} onClick={() => setRestoring(true)}>
      {restoreText.title}
    </Button>
  );

  return (
    <>
      <Progress stack={stack} />
      <Card flush title={m.title} actions={mayChange && hasData && restore}>
        {revisions.length === 0 && <Empty title={m.none} />}
        <ul className="revisions" aria-label={m.title}>
          {revisions.map((revision) => (
            <Entry
              key={revision.number}
              {...{ stack, revision, mayChange }}
              onRollBack={() => setTarget(revision.number)}
            />
          ))}
        </ul>
      </Card>
      {target !== undefined && (
        <RollBackDialog
          resource={STACKS}
          object={stack}
          initial={target}
          onClose={() => setTarget(undefined)}
        />
      )}
      {isRestoring && <RestoreStackDialog stack={stack} onClose={() => setRestoring(false)} />}
    </>
  );
}
