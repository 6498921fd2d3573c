//! `ctl get --all-clusters`: one query to the hub and, through it, to every member.
//!
//! A cluster that fails is reported, and the others are still printed. A type or object that exists in only
//! some clusters is no error.

use futures::StreamExt;

use super::{ACCEPT_TABLE, Get, sort_rows};
use crate::cli::ctl::clusters::list_clusters;
use crate::cli::ctl::errors::{EXIT_FAILURE, format_error};
use crate::cli::ctl::output::custom::Output;
use crate::cli::ctl::output::{self, ColumnWidths, OutputFormat, TableColumnDefinitions, notice};
use crate::cli::ctl::resource::discovery::{Kind, UnknownType};
use crate::cli::ctl::session::Session;
use crate::model::view::clusters::Cluster;
use crate::object::status::Status;
use crate::object::{Value, meta};

/// The annotation that names the cluster of each printed object.
const CLUSTER_ANNOTATION: &str = "federation.clusterd.io/cluster";
const CONCURRENT_CLUSTERS_MAX: usize = 16;

/// What one cluster responded.
#[derive(Default)]
struct Fetched {
    /// The Tables or the objects of each resource type.
    results: Vec<(Kind, Vec<Value>)>,
    errors: Vec<anyhow::Error>,
}

pub(super) async fn run(get: &Get, hub: &Session) -> anyhow::Result<i32> {
    let is_table = matches!(get.output, Output::Standard(OutputFormat::Table | OutputFormat::Wide));
    anyhow::ensure!(!get.selection.args.is_empty(), "you must specify the type of resource to get");
    let clusters = list_clusters(hub).await?;
    anyhow::ensure!(!clusters.is_empty(), "no cluster has joined; see `clusterd ctl cluster join`");

    let fetches: Vec<_> = clusters.iter().map(|it| fetch(get, hub, it, is_table)).collect();
    let fetched: Vec<Fetched> =
        futures::stream::iter(fetches).buffered(CONCURRENT_CLUSTERS_MAX).collect().await;

    let mut code = 0;
    for text in error_lines(&clusters, &fetched, get.ignore_not_found) {
        notice!("{text}");
        code = EXIT_FAILURE;
    }

    let results: Vec<_> = fetched.into_iter().flat_map(|it| it.results).collect();
    if !is_table {
        let objects = results.iter().flat_map(|(kind, all)| all.iter().map(move |it| (kind, it)));
        get.print_fetched_objects(objects.map(|(kind, it)| (kind, it.clone())).collect(), false)?;
        return Ok(code);
    }

    let text = format_tables(get, results)?;
    if text.is_empty() && code == 0 && !get.ignore_not_found {
        notice!("No resources found");
    }
    output::print(&text)?;
    Ok(code)
}

/// Returns the cluster that a printed object came from.
pub(super) fn cluster_of(object: &Value) -> &str {
    meta::text(object, &["metadata", "annotations", CLUSTER_ANNOTATION])
}

async fn fetch(get: &Get, hub: &Session, cluster: &Cluster, is_table: bool) -> Fetched {
    let failed = |error| Fetched { results: Vec::new(), errors: vec![error] };
    let name = cluster.metadata.name.as_str();
    let is_hub = cluster.spec.hub;
    if !is_hub
        && let Some(ready) = cluster.ready_condition()
        && ready.status == "False"
    {
        return failed(anyhow::anyhow!("not ready: {}", ready.message));
    }

    let member = hub.of_member(name);
    let session = if is_hub { hub } else { &member };
    let queries = match get.build_resource_queries(session).await {
        Ok(queries) => queries,
        Err(error) => return failed(error),
    };

    let mut fetched = Fetched::default();
    for query in &queries {
        let accept = if is_table { ACCEPT_TABLE } else { "application/json" };
        let (mut values, errors) = get.fetch_quietly(session, query, accept).await;
        fetched.errors.extend(errors.into_iter().map(anyhow::Error::new));

        if is_table {
            let rows = values.iter_mut().filter_map(|table| table.get_mut("rows")?.as_array_mut());
            rows.flatten().for_each(|row| meta::set(row, &["cluster"], name));
        } else {
            values = query.objects(values);
            for object in &mut values {
                meta::set(object, &["metadata", "annotations", CLUSTER_ANNOTATION], name);
            }
        }
        fetched.results.push((query.kind.clone(), values));
    }
    fetched
}

/// Formats the errors. That something does not exist is reported only if it exists in no cluster.
fn error_lines(clusters: &[Cluster], fetched: &[Fetched], ignore_not_found: bool) -> Vec<String> {
    let is_not_found =
        |error: &anyhow::Error| error.downcast_ref::<Status>().is_some_and(Status::is_not_found);
    let mut lines = Vec::new();
    for (cluster, one) in clusters.iter().zip(fetched) {
        for error in &one.errors {
            let text = format_error(error).unwrap_or_default();
            if !is_not_found(error) && !error.is::<UnknownType>() {
                lines.push(format!("cluster {}: {text}", cluster.metadata.name));
                continue;
            }

            let lacks_it = |other: &Fetched| {
                other.results.is_empty()
                    || other.errors.iter().any(|it| it.to_string() == error.to_string())
            };
            let is_ignored = ignore_not_found && is_not_found(error);
            if !is_ignored && fetched.iter().all(lacks_it) && !lines.contains(&text) {
                lines.push(text);
            }
        }
    }
    lines
}

/// Formats one table for each resource type. Clusters that have different columns get tables of their own.
fn format_tables(get: &Get, results: Vec<(Kind, Vec<Value>)>) -> anyhow::Result<String> {
    let name = |kind: &Kind| kind.gvr.group_resource();
    let has_several_kinds = results.iter().any(|(kind, _)| name(kind) != name(&results[0].0));
    let options = |kind: &Kind| get.table_options(kind, 1 + usize::from(has_several_kinds));

    let mut groups: Vec<(Kind, TableColumnDefinitions, Vec<Value>)> = Vec::new();
    for (kind, tables) in results {
        let columns = |table: &Value| TableColumnDefinitions::from_table(table, options(&kind));
        let Some(columns) = tables.iter().find_map(columns) else { continue };
        match groups.iter_mut().find(|it| name(&it.0) == name(&kind) && it.1 == columns) {
            Some(group) => group.2.extend(tables),
            None => groups.push((kind, columns, tables)),
        }
    }

    let mut texts = Vec::new();
    for (kind, columns, mut tables) in groups {
        if let Some(path) = &get.sort_by {
            tables = sort_rows(tables, path)?;
        }

        let mut lines: Vec<Vec<String>> = Vec::new();
        for table in &tables {
            let rows = table["rows"].as_array().into_iter().flatten();
            for (row, mut cells) in rows.zip(columns.rows(table, &kind, options(&kind))) {
                cells.insert(0, meta::text(row, &["cluster"]).to_owned());
                lines.push(cells);
            }
        }
        if lines.is_empty() {
            continue;
        }

        if !get.no_headers {
            lines.insert(0, [vec!["CLUSTER".to_owned()], columns.cells(options(&kind))].concat());
        }
        texts.push(ColumnWidths::default().lines(&lines));
    }
    Ok(texts.join(if get.no_headers { "" } else { "\n" }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::Gvr;
    use serde_json::json;

    fn pods() -> Kind {
        Kind {
            gvr: Gvr::new("", "v1", "pods"),
            kind: "Pod".to_owned(),
            singular: "pod".to_owned(),
            short_names: Vec::new(),
            categories: Vec::new(),
            verbs: Vec::new(),
            namespaced: true,
            subresources: Vec::new(),
        }
    }

    #[test]
    fn clusters_with_the_same_columns_share_a_table() {
        let table = |cluster: &str, column: &str| {
            let rows = json!([{"cluster": cluster, "cells": ["web"]}]);
            (pods(), vec![json!({"columnDefinitions": [{"name": column}], "rows": rows})])
        };
        let results = vec![table("a", "Name"), table("b", "Other"), table("c", "Name")];
        assert_eq!(
            format_tables(&Get::default(), results).unwrap(),
            "CLUSTER   NAME\na         web\nc         web\n\nCLUSTER   OTHER\nb         web\n"
        );
    }

    #[test]
    fn a_missing_object_is_an_error_only_if_no_cluster_has_it() {
        let clusters =
            ["a", "b"].map(|name| crate::model::view::read(&json!({"metadata": {"name": name}})));
        let found = || Fetched { results: vec![(pods(), Vec::new())], errors: Vec::new() };
        let with = |status: Status| Fetched { errors: vec![status.into()], ..found() };
        let missing = || with(Status::not_found(&pods().gvr, "web"));
        assert!(error_lines(&clusters, &[missing(), found()], false).is_empty());
        assert!(error_lines(&clusters, &[missing(), missing()], true).is_empty());
        assert_eq!(
            error_lines(&clusters, &[missing(), missing()], false),
            ["Error from server (NotFound): pods \"web\" not found"]
        );
        assert_eq!(
            error_lines(&clusters, &[found(), with(Status::failure(502, "", "down"))], false),
            ["cluster b: Error from server: down"]
        );
    }
}
