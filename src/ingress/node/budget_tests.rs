//! Tests that what an Ingress builds is charged, and that ordinary Ingresses fit.

use k8s_openapi::api::networking::v1::Ingress;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Map, Value, json};

use super::translate::{INGRESS_KIND, refusing_routes, translate_ingress};
use crate::ingress::table::budget::{ENTRY_BYTES, Ledger, MEMORY, SECRET_BYTES, object_charge};
use crate::ingress::table::{Action, References, RouteSet, Source};
use crate::stdx::budget::{Charge, Exceeded, KIB, MIB};

fn ingress(annotations: &[(&str, String)], hosts: usize, paths: &[String], tls: usize) -> Ingress {
    let annotations: Map<String, Value> = annotations
        .iter()
        .map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), json!(value)))
        .collect();
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths: Vec<Value> = paths
        .iter()
        .map(|path| json!({"path": path, "pathType": "ImplementationSpecific", "backend": backend}))
        .collect();
    let rules: Vec<Value> = (0..hosts)
        .map(|it| json!({"host": format!("{it}.test"), "http": {"paths": paths}}))
        .collect();
    let tls: Vec<Value> = (0..tls).map(|it| json!({"secretName": format!("s{it}")})).collect();

    let metadata = json!({"namespace": "a", "name": "web", "annotations": annotations});
    serde_json::from_value(json!({"metadata": metadata, "spec": {"rules": rules, "tls": tls}}))
        .unwrap()
}

fn aliases(count: usize) -> (&'static str, String) {
    ("server-alias", (0..count).map(|it| format!("h{it},")).collect())
}

fn paths(count: usize, suffix: &str) -> Vec<String> {
    (0..count).map(|it| format!("/{it}{suffix}")).collect()
}

/// Returns a lower bound of the memory that a set holds, measured without the translator's estimates.
fn measured_bytes(set: &RouteSet, references: &References) -> usize {
    let mut regexes: Vec<_> = set.routes.iter().filter_map(|route| route.path.regex()).collect();
    regexes.dedup_by(|a, b| std::ptr::eq(*a, *b));

    (set.routes.len() + set.certificates.len()) * ENTRY_BYTES
        + references.secrets().len() * SECRET_BYTES
        + regexes.iter().map(|regex| regex.memory_usage()).sum::<usize>()
}

#[test]
fn no_generated_ingress_builds_more_than_it_is_charged() {
    const LIMIT: usize = 512 * KIB;
    const SUFFIXES: [&str; 6] = ["", r"/\w{18}", r"/\pL{80}", "(/|$)(.*)", "(a{30}){30}", "(?!x)"];
    const SIZES: [usize; 5] = [0, 1, 2, 6, 30];
    let mut random = StdRng::seed_from_u64(1);

    let mut served = 0;
    for case in 0..200 {
        let [hosts, path_count, alias_count, tls] =
            [(); 4].map(|()| SIZES[random.random_range(0..5)]);
        let mut annotations = vec![
            aliases(alias_count * alias_count),
            ("use-regex", "true".to_owned()),
            ("rewrite-target", "/$1".repeat(random.random_range(1..100))),
            ("app-root", "/app".to_owned()),
            ("affinity", "cookie".to_owned()),
            ("allowlist-source-range", "10.0.0.0/8".to_owned()),
        ];
        annotations.retain(|_| random.random_bool(0.5));
        let paths = paths(path_count, SUFFIXES[random.random_range(0..SUFFIXES.len())]);
        let object = ingress(&annotations, hosts, &paths, tls);

        let references = References::default();
        let mut charge = Charge::standalone(MEMORY, LIMIT);
        match translate_ingress(&object, &references, &mut charge) {
            Ok(translation) => {
                served += 1;
                assert!(
                    measured_bytes(&translation.routes, &references) <= charge.amount(),
                    "{case}"
                );
            }
            Err(error) => assert_eq!(error, Exceeded::Item { resource: MEMORY, limit: LIMIT }),
        }
    }

    assert!((40..190).contains(&served), "{served} of the cases are within the limit");
}

#[test]
fn a_protected_ingress_that_is_too_large_stays_closed() {
    let open = ingress(&[aliases(3000)], 1, &paths(300, ""), 0);
    let error = translate_ingress(&open, &References::default(), &mut object_charge()).unwrap_err();
    assert!(error.to_string().contains("16 MiB of memory for routes"), "{error}");
    assert!(refusing_routes(&open).is_none());

    let annotations = [aliases(3000), ("allowlist-source-range", "10.0.0.0/8".to_owned())];
    let routes = refusing_routes(&ingress(&annotations, 1, &paths(300, "/.*"), 0)).unwrap().routes;
    assert_eq!((routes.len(), routes[7].path.as_str()), (300, "/7/"));
    assert!(matches!(routes[7].action, Action::Respond { status, .. } if status == 503));
}

#[test]
fn ordinary_ingresses_are_far_below_the_limits() {
    let regex = [("use-regex", "true".to_owned())];
    let by_id = ingress(&regex, 1, &[r"/u/[\w-]{36}".to_owned(), r"/v/\w{36}$".to_owned()], 0);
    let set =
        translate_ingress(&by_id, &References::default(), &mut object_charge()).unwrap().routes;
    assert!(set.routes[0].path.regex().unwrap().is_match(&format!("/u/{}", "a-".repeat(18))));
    assert!(set.routes[1].path.regex().unwrap().is_match(&format!("/V/{}", "a".repeat(36))));

    let mut charge = object_charge();
    let with_tls = ingress(&[], 1, &paths(2, ""), 1);
    translate_ingress(&with_tls, &References::default(), &mut charge).unwrap();

    let ledger = Ledger::default();
    let mut namespace = ledger.open(&Source::new(INGRESS_KIND, "a", "all")).limited_to(usize::MAX);
    namespace.add_each(5000, charge.amount()).unwrap();
}

#[test]
fn a_full_namespace_waits_for_room_and_leaves_the_others_theirs() {
    let ledger = Ledger::default();
    let mut refused = Vec::new();
    for (namespace, name) in
        [("a", "1"), ("a", "2"), ("a", "3"), ("a", "4"), ("a", "5"), ("b", "1")]
    {
        let source = Source::new(INGRESS_KIND, namespace, name);
        let mut charge = ledger.open(&source);
        let error = charge.add(15 * MIB).err();
        ledger.settle(&source, charge, error.as_ref().map_or(Ok(&RouteSet::default()), Err));
        refused.extend(error.map(|_| source));
    }
    assert_eq!(refused, [Source::new(INGRESS_KIND, "a", "5")]);

    ledger.release(&Source::new(INGRESS_KIND, "b", "1"));
    assert_eq!(ledger.worth_retrying(), []);
    ledger.release(&Source::new(INGRESS_KIND, "a", "1"));
    assert_eq!(ledger.worth_retrying(), refused);
}

#[test]
fn a_secret_is_charged_once_while_any_ingress_names_it() {
    let ledger = Ledger::default();
    let references = References::default();
    let object = ingress(&[], 1, &paths(1, ""), 1);
    let sources = ["1", "2"].map(|name| Source::new(INGRESS_KIND, "a", name));

    let mut alone = 0;
    for source in &sources {
        let mut charge = ledger.open(source);
        let set = translate_ingress(&object, &references, &mut charge).unwrap().routes;
        alone = charge.amount();
        ledger.settle(source, charge, Ok(&set));
    }
    assert_eq!(ledger.held_by("a"), 2 * alone - SECRET_BYTES);

    ledger.release(&sources[0]);
    assert_eq!(ledger.held_by("a"), alone);
    ledger.release(&sources[1]);
    assert_eq!(ledger.held_by("a"), 0);
}
