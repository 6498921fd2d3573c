// The masters, their quorum, and the snapshots.
import { requestJson } from "@/api/client";
import { useAsync } from "@/api/hooks";
import { formatNumber } from "@/format";
import { defineMessages } from "@/i18n";
import { Async, Badge, Card, type Column, Notice, Page, Status, Table } from "@/ui";
import { Tile } from "../shared/Tile";
import { SnapshotsCard } from "./SnapshotsCard";

const m = defineMessages({
  title: ["Masters", "主节点"],
  clusterId: [(id: string) => `Cluster ID ${id}`, (id: string) => `集群 ID ${id}`],
  members: ["Members", "成员"],
  voters: ["Voting masters", "有投票权的主节点"],
  allReachable: ["All reachable", "全部在线"],
  someUnreachable: [(n: number) => `${n} unreachable`, (n: number) => `${n} 个无法访问`],
  leader: ["Leader", "领导者"],
  reachable: ["Reachable", "在线"],
  noLeader: ["No leader can be reached, so writes fail", "无法访问领导者，写入会失败"],
  quorumHint: [
    'The masters may have lost their quorum. Run "clusterd member list" on a master.',
    "主节点可能已不足法定人数。请在主节点上运行“clusterd member list”。",
  ],
  tolerance: ["Failures tolerated", "可容忍的故障数"],
  quorum: [(n: number) => `The quorum is ${n}`, (n: number) => `法定人数为 ${n}`],
  addMasters: ["Three masters would tolerate one", "三个主节点可容忍一个故障"],
  name: ["Name", "名称"],
  role: ["Role", "角色"],
  state: ["State", "状态"],
  behind: ["Entries behind", "落后的日志条目"],
  copy: ["Consistency check", "一致性检查"],
  address: ["Address", "地址"],
  voter: ["Voter", "投票者"],
  learner: ["Learner", "学习者"],
  leaving: ["Leaving", "正在退出"],
  follower: ["Follower", "跟随者"],
  unreachable: ["Unreachable", "无法访问"],
  unknown: ["Unknown", "未知"],
  same: ["Passed", "通过"],
  differs: ["State differs", "状态不一致"],
});

const REFRESH_MS = 5000;

/** `active`, `behind` and `consistent` are known only to the leader. */
interface Member {
  id: string;
  name: string;
  url: string;
  role: "voter" | "learner" | "leaving";
  leader: boolean;
  active?: boolean;
  behind?: number;
  consistent?: boolean;
}

interface Membership {
  clusterId: string;
  /** The ID of the master that wrote the list. It is the leader's if that can be reached. */
  asked: string;
  members: Member[];
}

const reachableLeader = ({ members, asked }: Membership) =>
  members.find(({ id, leader }) => leader && id === asked);

function QuorumTiles({ membership }: { membership: Membership }) {
  const leader = reachableLeader(membership);
  const voters = membership.members.filter(({ role }) => role === "voter");
  const down = voters.filter(({ active }) => active === false).length;
  const quorum = Math.floor(voters.length / 2) + 1;
  const spare = Math.max(0, voters.length - down - quorum);
  const unknown = { tone: "muted", note: m.unknown } as const;
  const reachability =
    down > 0
      ? ({ tone: "error", note: m.someUnreachable(down) } as const)
      : ({ tone: "ok", note: m.allReachable } as const);
  const tolerance =
    voters.length < 3
      ? ({ tone: "muted", note: m.addMasters } as const)
      : ({ tone: spare > 0 ? "ok" : "warn", note: m.quorum(quorum) } as const);
  return (
    <div className="tiles">
      <Tile label={m.voters} value={voters.length} {...(leader ? reachability : unknown)} />
      <Tile
        label={m.leader}
        value={leader?.name ?? "–"}
        tone={leader ? "ok" : "error"}
        note={leader ? m.reachable : m.noLeader}
      />
      <Tile label={m.tolerance} value={leader ? spare : "–"} {...(leader ? tolerance : unknown)} />
    </div>
  );
}

function MembersTable({ membership }: { membership: Membership }) {
  const state = (member: Member) => {
    if (member === reachableLeader(membership)) return <Status tone="ok">{m.leader}</Status>;
    if (member.active === undefined) return <Status tone="muted">{m.unknown}</Status>;
    return member.active ? (
      <Status tone="ok">{m.follower}</Status>
    ) : (
      <Status tone="error">{m.unreachable}</Status>
    );
  };
  const consistency = ({ consistent }: Member) => {
    if (consistent === undefined) return "–";
    return consistent ? m.same : <Badge tone="error">{m.differs}</Badge>;
  };
  const columns: Column<Member>[] = [
    { title: m.name, cell: ({ name }) => <strong>{name}</strong> },
    { title: m.state, cell: state },
    { title: m.role, cell: ({ role }) => m[role] },
    {
      title: m.behind,
      cell: ({ behind }) => (behind === undefined ? "–" : formatNumber(behind)),
      align: "right",
    },
    { title: m.copy, cell: consistency },
    { title: m.address, cell: ({ url }) => <code>{url}</code> },
    { title: "ID", cell: ({ id }) => <code className="muted">{id}</code> },
  ];
  const rows = membership.members.toSorted((a, b) => a.name.localeCompare(b.name));
  return <Table label={m.members} rows={rows} rowKey={({ id }) => id} columns={columns} />;
}

export function MastersPage() {
  const state = useAsync(
    (signal) => requestJson<Membership>("/clusterd/v1/members", { signal }),
    [],
    REFRESH_MS,
  );
  // An earlier list would show a healthy leader just when the quorum is lost.
  if (state.error && state.error.code >= 500) {
    return (
      <Page title={m.title}>
        <Notice tone="error" title={state.error.message}>
          {m.quorumHint}
        </Notice>
      </Page>
    );
  }
  return (
    <Page title={m.title} subtitle={state.data && m.clusterId(state.data.clusterId)}>
      <Async state={state}>
        {(membership) => (
          <>
            <QuorumTiles membership={membership} />
            <Card title={m.members} flush>
              <MembersTable membership={membership} />
            </Card>
            <SnapshotsCard />
          </>
        )}
      </Async>
    </Page>
  );
}
