//! The spellings of kubectl's cheat sheet and of tutorials print the same with both tools.

use serde_json::json;

use super::Tools;

const COMMANDS: &[&str] = &[
    "apply -f list.json,list.json --validate=false -l tree=pine -o name",
    "apply -f list.json --validate=warn -o name",
    "label cm pine tree=tall --overwrite=true --all=false",
    "get cm -l tree=tall -o jsonpath={.items[].metadata.name}",
    "get cm pine -o jsonpath={['metadata.name','kind']}",
    "get cm pine --template={{.metadata.name}} --request-timeout=1m -v=6",
    "get cm pine -o jsonpath --template={.kind}",
    "get deploy web --subresource=scale -o jsonpath={.kind}",
    "rollout status -w=false deploy/web",
    "scale deploy/web --replicas=3 --dry-run=client -o name",
    "run pine --image=pine --overrides={} --dry-run -o name sleep 1",
    "delete cm pine --dry-run=client -o name",
    "delete -f list.json -l tree=pine --cascade=true -o name",
    "get cm larch -o name",
];

pub(super) fn check(tools: &Tools) {
    let item = |name| json!({"metadata": {"name": name, "labels": {"tree": name}}, "unknown": 1});
    let items = ["pine", "larch"].map(item);
    let list = json!({"apiVersion": "v1", "kind": "ConfigMapList", "items": items});
    tools.write("list.json", list.to_string());

    assert!(tools.ctl.fails("apply -f list.json").contains("unknown"));
    for line in COMMANDS {
        tools.same_output(line);
    }

    tools.ctl.write("own.json", tools.ctl.must("get namespace OWN -o json"));
    let replaced = tools.ctl.json("replace --raw /api/v1/namespaces/OWN/finalize -f own.json");
    assert_eq!(replaced["kind"], "Namespace");
}
