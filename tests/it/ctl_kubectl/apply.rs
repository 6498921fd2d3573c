//! `apply` leaves the same objects as kubectl's, whichever tool wrote them before, and `diff` predicts it.

use clusterd::object::Value;
use serde_json::json;

use super::Tools;
use crate::support::wait::text;

pub(super) fn check(tools: &Tools) {
    saved_object(tools);
    what_the_server_refuses(tools);
    alternating_tools(tools);
    named_managers(tools);
    secrets_stay_hidden(tools);
}

fn write_map(tools: &Tools, name: &str, data: &Value) {
    let map =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data});
    tools.write("map.json", map.to_string());
}

fn saved_object(tools: &Tools) {
    for verb in ["apply", "create"] {
        tools.ctl.write("saved.yaml", tools.ctl.must("get cm literal -o yaml"));
        tools.ctl.must("delete cm literal");
        tools.ctl.must(&format!("{verb} -f saved.yaml"));
        tools.same_object("cm/literal", verb);
    }

    assert!(tools.ctl.fails("apply -f saved.yaml").contains("Conflict"));
}

fn what_the_server_refuses(tools: &Tools) {
    let line = "create deployment fir --image=fir -r 0 --dry-run=client -o json";
    let mut manifest = tools.ctl.json(line);
    let apply = |manifest: &Value, object: &str| {
        tools.write("fir.json", manifest.to_string());
        assert_eq!(tools.ctl.run("diff -f fir.json").status.code(), Some(1));

        let [ours, _] = tools.must("apply -f fir.json");
        assert_eq!(ours, format!("{object} serverside-applied\n"));
        tools.same_object(object, &manifest.to_string());
    };

    let variable = json!({"name": "TZ", "value": "UTC"});
    let pod = &mut manifest["spec"]["template"]["spec"];
    pod["nodeSelector"] = json!({"a": "1", "b": "2"});
    pod["containers"][0]["env"] = json!([variable, {"name": "DROPPED"}]);
    apply(&manifest, "deployment.apps/fir");

    manifest["spec"]["strategy"] = json!({"type": "Recreate"});
    let pod = &mut manifest["spec"]["template"]["spec"];
    pod["nodeSelector"] = json!({"a": "1"});
    pod["containers"][0]["env"] = json!([variable]);
    apply(&manifest, "deployment.apps/fir");

    manifest["metadata"]["name"] = json!("yew");
    manifest["spec"]["template"]["spec"]["containers"][0]["env"] = json!([variable, variable]);
    apply(&manifest, "deployment.apps/yew");
}

fn alternating_tools(tools: &Tools) {
    let Tools { ctl, kubectl } = tools;
    let writers = [(ctl, "apply"), (ctl, "apply --server-side"), (kubectl, "apply")];

    // Each step drops the key of the one before. kubectl knows it only once there is an annotation.
    for (step, index) in [0, 2, 0, 2, 1, 0, 1, 2].into_iter().enumerate() {
        let (tool, command) = writers[index];
        let data = json!({format!("key{step}"): "set"});
        write_map(tools, "turns", &data);

        let applied = tool.json(&format!("{command} -n ours -f map.json -o json"));
        assert!(step == 1 || applied["data"] == data, "step {step}: {applied}");
    }
    ctl.must("diff -f map.json");

    write_map(tools, "created", &json!({"kept": "1", "dropped": "2"}));
    ctl.must("create -f map.json");
    ctl.must("apply -f map.json");
    write_map(tools, "created", &json!({"kept": "1"}));
    assert!(ctl.fails("diff -f map.json").contains("-  dropped"));
    assert_eq!(ctl.json("apply -f map.json -o json")["data"], json!({"kept": "1"}));
}

fn named_managers(tools: &Tools) {
    write_map(tools, "created", &json!({"other": "3"}));
    let applied = tools.ctl.json("apply -f map.json --field-manager=other -o json");
    assert_eq!(applied["data"], json!({"kept": "1", "other": "3"}));
}

fn secrets_stay_hidden(tools: &Tools) {
    let write = |value: &str| {
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "masked"},
            "stringData": {"a": value}});
        tools.write("secret.json", secret.to_string());
    };

    write("hunter1");
    tools.kubectl.must("apply -n ours -f secret.json");
    write("hunter2");

    let shown = text(&tools.ctl.run("diff -f secret.json"));
    assert!(shown.contains("(after)") && !shown.contains("hunter"), "{shown}");

    for command in ["apply", "apply --server-side"] {
        let applied = tools.ctl.must(&format!("{command} -f secret.json -o json"));
        assert!(!applied.contains("hunter"), "{applied}");
    }
}
