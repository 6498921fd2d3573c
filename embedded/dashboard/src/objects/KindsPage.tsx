// Every kind that can be listed, including custom ones, by API group.
import { useAsync } from "@/api/hooks";
import { discover, resourceId, servedResources } from "@/api/resources";
import { defineMessages } from "@/i18n";
import { Link, listPath, useParam } from "@/router";
import { useStore } from "@/store";
import { Card, Empty, Page, SearchInput, Toolbar } from "@/ui";
import { common, kindTitle } from "./names";

const m = defineMessages({
  title: ["All kinds", "所有类型"],
  filter: ["Filter by kind or API group", "按类型或 API 组筛选"],
});

export function KindsPage() {
  const [filter, setFilter] = useParam("q");
  useAsync(discover, [], 10_000);
  const shown = useStore(servedResources).filter((resource) => {
    const text = [resource.kind, resourceId(resource), ...resource.shortNames].join(" ");
    return (
      resource.verbs.includes("list") && text.toLowerCase().includes(filter.trim().toLowerCase())
    );
  });
  const groups = [...new Set(shown.map(({ group }) => group))].sort();
  return (
    <Page title={m.title}>
      <Toolbar>
        <SearchInput label={m.filter} value={filter} onChange={setFilter} />
      </Toolbar>
      {shown.length === 0 && <Empty title={common.noMatches} />}
      <div className="kinds">
        {groups.map((name) => (
          <Card key={name} title={name || "core"}>
            {shown
              .filter(({ group }) => group === name)
              .map((resource) => (
                <Link key={resource.plural} className="truncate" to={listPath(resource)}>
                  {kindTitle(resource)}
                </Link>
              ))}
          </Card>
        ))}
      </div>
    </Page>
  );
}
