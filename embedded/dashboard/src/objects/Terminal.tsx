// A shell in a container, over the WebSocket protocol of `pods/exec`.
import "@xterm/xterm/css/xterm.css";
import { FitAddon } from "@xterm/addon-fit";
import { Terminal } from "@xterm/xterm";
import { Lock, RotateCw, SquareTerminal } from "lucide-react";
import { useEffect, useRef, useState } from "react";
import { sessionToken, withQuery } from "@/api/client";
import { clusterPath } from "@/api/cluster";
import { useCan, useLatest } from "@/api/hooks";
import { PODS, resourceUrl } from "@/api/resources";
import type { Pod } from "@/api/types";
import { useLeaveQuestion } from "@/drafts";
import { defineMessages } from "@/i18n";
import { confirmLeaving, setParams, useParam } from "@/router";
import { cssVariable } from "@/theme";
import { Button, Empty, Notice, Select, Spinner, Status, Toolbar } from "@/ui";

/** The first byte of each message. */
const CHANNEL = { input: 0, status: 3, resize: 4 };
const SHELL = [
  "sh",
  "-c",
  "export TERM=xterm-256color; command -v bash >/dev/null && exec bash; exec sh",
];
const m = defineMessages({
  pod: ["Pod", "Pod"],
  container: ["Container", "容器"],
  connecting: ["Connecting", "正在连接"],
  connected: ["Connected", "已连接"],
  closed: ["Disconnected", "已断开"],
  reconnect: ["Reconnect", "重新连接"],
  leave: ["Shift+Esc moves the focus out of the terminal", "按 Shift+Esc 将焦点移出终端"],
  close: [
    "Close the terminal? A command that is running in it may be ended.",
    "关闭终端吗？其中正在运行的命令可能会被终止。",
  ],
  none: ["No container is running", "没有正在运行的容器"],
  forbidden: ["You may not open a terminal here", "你无权在此打开终端"],
  forbiddenHint: [
    "It needs the verbs get and create on pods/exec.",
    "需要对 pods/exec 的 get 和 create 权限。",
  ],
  refused: [
    "The connection failed. The node may be unreachable, or an admission policy may have refused it.",
    "连接失败。节点可能无法访问，或请求被准入策略拒绝。",
  ],
  gone: [
    (name: string) => `The pod ${name} of this terminal no longer exists.`,
    (name: string) => `此终端所在的 Pod ${name} 已不存在。`,
  ],
  connectTo: [(name: string) => `Connect to ${name}`, (name: string) => `连接到 ${name}`],
  noShell: ["The image may have no shell.", "镜像中可能没有 shell。"],
});

interface Connection {
  phase: "connecting" | "connected" | "closed";
  error?: string;
  /** The user has entered a line, so a command may be running. */
  isUsed?: boolean;
}

function openSocket(path: string): WebSocket {
  const token = btoa(sessionToken.get())
    .replaceAll("+", "-")
    .replaceAll("/", "_")
    .replaceAll("=", "");
  const protocols = ["v4.channel.k8s.io", `base64url.bearer.authorization.k8s.io.${token}`];
  const socket = new WebSocket(
    location.origin.replace(/^http/, "ws") + clusterPath(path),
    protocols,
  );
  socket.binaryType = "arraybuffer";
  return socket;
}

/** Connects `terminal` to the command at `path`, and returns a function that disconnects it. */
function attach(terminal: Terminal, path: string, report: (state: Connection) => void): () => void {
  const socket = openSocket(path);
  const send = (channel: number, text: string) => {
    if (socket.readyState === WebSocket.OPEN)
      socket.send(new TextEncoder().encode(String.fromCharCode(channel) + text));
  };
  const sendSize = () =>
    send(CHANNEL.resize, JSON.stringify({ Width: terminal.cols, Height: terminal.rows }));
  let error: string | undefined = m.refused;
  terminal.onData((text) => {
    send(CHANNEL.input, text);
    if (text.includes("\r") && socket.readyState === WebSocket.OPEN)
      report({ phase: "connected", isUsed: true });
  });
  terminal.onResize(sendSize);
  socket.onopen = () => {
    error = undefined;
    report({ phase: "connected" });
    sendSize();
    terminal.focus();
  };
  socket.onmessage = ({ data }: MessageEvent<ArrayBuffer>) => {
    const bytes = new Uint8Array(data);
    if (bytes.length < 2) return;
    if (bytes[0] !== CHANNEL.status) return terminal.write(bytes.subarray(1));
    const { message } = JSON.parse(new TextDecoder().decode(bytes.subarray(1))) as {
      message?: string;
    };
    error = message && /\b12[67]$|not found/.test(message) ? `${message}\n${m.noShell}` : message;
  };
  socket.onclose = () => report({ phase: "closed", error });
  report({ phase: "connecting" });
  return () => {
    socket.onopen = socket.onmessage = socket.onclose = null;
    socket.close();
  };
}

interface ScreenProps {
  path: string;
  /** The screen keeps its output, but does not connect: `path` may lead to a successor now. */
  isGone: boolean;
  report: (state: Connection) => void;
}

function Screen({ path, isGone, report }: ScreenProps) {
  const isGoneNow = useLatest(isGone);
  const element = useRef<HTMLDivElement>(null);
  useEffect(() => {
    if (!element.current) return;
    const terminal = new Terminal({
      fontFamily: cssVariable("--mono"),
      fontSize: 13,
      scrollback: 5000,
      theme: { background: cssVariable("--terminal"), foreground: "#e3e7ee" },
      // Output from a container must not offer links.
      linkHandler: { activate: () => undefined },
    });
    const fit = new FitAddon();
    terminal.loadAddon(fit);
    terminal.open(element.current);
    terminal.attachCustomKeyEventHandler(({ key, shiftKey }) => {
      if (key !== "Escape" || !shiftKey) return true;
      document.querySelector<HTMLElement>("[role=tab][aria-selected=true]")?.focus();
      return false;
    });
    fit.fit();
    const observer = new ResizeObserver(() => fit.fit());
    observer.observe(element.current);
    const detach = isGoneNow.current ? undefined : attach(terminal, path, report);
    return () => {
      detach?.();
      observer.disconnect();
      terminal.dispose();
    };
  }, [path, report, isGoneNow]);
  return (
    <div className="terminal-frame fill">
      <div ref={element} />
    </div>
  );
}

/** Returns the running containers, with the default one first. */
function runningContainers({ metadata, spec, status = {} }: Pod): string[] {
  const { containerStatuses, initContainerStatuses, ephemeralContainerStatuses } = status;
  const all = [containerStatuses, initContainerStatuses, ephemeralContainerStatuses].flat();
  const names = all.flatMap((one) => (one?.state?.running ? [one.name] : []));
  const preferred =
    metadata.annotations?.["kubectl.kubernetes.io/default-container"] ?? spec?.containers[0]?.name;
  return names.sort((a, b) => Number(b === preferred) - Number(a === preferred));
}

/** Returns the pod of the terminal. Once it is chosen, only the user chooses another. */
function useChosenPod(pods: Pod[], fallback: Pod | undefined) {
  const [name] = useParam("pod");
  const [uid] = useParam("uid");
  const [containerName] = useParam("container");

  // A StatefulSet's next pod has the same name, and differs only in its UID.
  const pod = name
    ? pods.find(({ metadata }) => metadata.name === name && (!uid || metadata.uid === uid))
    : fallback;
  const running = pod ? runningContainers(pod) : [];
  const choice = {
    name: pod?.metadata.name ?? name,
    uid: pod?.metadata.uid ?? uid,
    container: (name && containerName) || (running[0] ?? ""),
  };

  useEffect(() => {
    if (choice.container)
      setParams({ pod: choice.name, uid: choice.uid, container: choice.container });
  }, [name, uid, choice.name, choice.uid, choice.container]);

  return { ...choice, running, isGone: name !== "" && !pod };
}

export function TerminalTab({ namespace, pods }: { namespace: string | undefined; pods: Pod[] }) {
  const [connection, setConnection] = useState<Connection>({ phase: "connecting" });
  const [attempt, setAttempt] = useState(0);
  const candidates = pods.filter((one) => runningContainers(one).length > 0);
  const best = candidates.find(({ metadata }) => !metadata.deletionTimestamp) ?? candidates[0];
  const { name, uid, container, running, isGone } = useChosenPod(pods, best);
  const mayExec = useCan("create", PODS, { namespace, name, subresource: "exec" });
  useLeaveQuestion(connection.isUsed && !isGone ? m.close : undefined);

  if (!container && !isGone) return <Empty title={m.none} icon={SquareTerminal} />;
  if (mayExec === undefined) return <Spinner />;
  if (!mayExec)
    return (
      <Empty title={m.forbidden} icon={Lock}>
        {m.forbiddenHint}
      </Empty>
    );

  const query = { container, command: SHELL, stdin: true, stdout: true, tty: true };
  const options = (values: string[]) =>
    [...new Set(values)].map((value) => ({ value, label: value }));
  const choosePod = (pod: string) =>
    confirmLeaving() && setParams({ pod, uid: null, container: null });
  const { phase, error }: Connection = isGone
    ? { phase: "closed", error: m.gone(name) }
    : connection;

  return (
    <>
      <Toolbar>
        <Select
          label={m.pod}
          value={name}
          onChange={choosePod}
          options={options([...candidates.map(({ metadata }) => metadata.name), name])}
        />
        <Select
          label={m.container}
          value={container}
          onChange={(value) => confirmLeaving() && setParams({ container: value })}
          options={options([...running, container])}
        />
        <Status tone={phase === "connected" ? "ok" : "muted"}>{m[phase]}</Status>
        {isGone && best && (
          <Button onClick={() => choosePod(best.metadata.name)}>
            {m.connectTo(best.metadata.name)}
          </Button>
        )}
        {phase === "closed" && !isGone && (
          <Button icon={RotateCw} onClick={() => setAttempt(attempt + 1)}>
            {m.reconnect}
          </Button>
        )}
        <span className="grow" />
        <span className="muted">{m.leave}</span>
      </Toolbar>
      {error && <Notice tone="warn">{error}</Notice>}
      <Screen
        key={`${uid} ${attempt}`}
        isGone={isGone}
        path={withQuery(resourceUrl(PODS, namespace, name, "exec"), query)}
        report={setConnection}
      />
    </>
  );
}
