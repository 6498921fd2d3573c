// Follows a URL through the cluster. The server looks it up in the routes; nobody requests it.
import { Stethoscope } from "lucide-react";
import { useState } from "react";
import { defineMessages } from "@/i18n";
import { setParams, useParam } from "@/router";
import { Button, Empty, Page } from "@/ui";
import { DiagnosisAsync } from "./DiagnosisAsync";
import { ExplanationView } from "./ExplanationView";
import { useExplanation } from "./hooks";

const m = defineMessages({
  title: ["Check a URL", "检查 URL"],
  check: ["Check", "检查"],
  empty: ["Enter the address of one of your sites", "请输入你的站点地址"],
  hint: [
    "The cluster follows it from the route to the listening socket, and names the first thing that fails.",
    "集群会从路由一直检查到监听套接字，并指出第一个出错的环节。",
  ],
});

function UrlForm({ url, onRepeat }: { url: string; onRepeat: () => void }) {
  const [draft, setDraft] = useState(url);

  return (
    <form
      className="row url-form"
      onSubmit={(event) => {
        event.preventDefault();
        if (draft.trim() === url) onRepeat();
        else setParams({ url: draft.trim() }, { push: true });
      }}
    >
      <input
        className="input mono grow"
        inputMode="url"
        autoCapitalize="none"
        aria-label="URL"
        placeholder="https://www.example.com/"
        required
        value={draft}
        onChange={(event) => setDraft(event.target.value)}
      />
      <Button type="submit" variant="primary">
        {m.check}
      </Button>
    </form>
  );
}

export function WhyPage() {
  const [url] = useParam("url");
  const state = useExplanation(url ? { url } : undefined);

  return (
    <Page title={m.title}>
      <UrlForm key={url} url={url} onRepeat={state.reload} />
      {url ? (
        <DiagnosisAsync state={state}>
          {(explanation) => <ExplanationView explanation={explanation} />}
        </DiagnosisAsync>
      ) : (
        <Empty title={m.empty} icon={Stethoscope}>
          {m.hint}
        </Empty>
      )}
    </Page>
  );
}
