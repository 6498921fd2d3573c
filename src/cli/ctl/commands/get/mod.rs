//! `ctl get`: lists, prints and watches resources.
//!
//! Table output uses server-side Tables, so the server defines the columns for both lists and watches.

mod all_clusters;

use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use futures::StreamExt;
use http::{Request, header};
use http_body_util::Full;
use serde::Deserialize;

use crate::cli::ctl::errors;
use crate::cli::ctl::output::custom::{self, Output, OutputFlag};
use crate::cli::ctl::output::{
    self, ColumnWidths, OutputFormat, TableColumnDefinitions, TableOptions, notice,
};
use crate::cli::ctl::resource::discovery::Kind;
use crate::cli::ctl::resource::manifests::Files;
use crate::cli::ctl::resource::watcher::{WatchRetry, Watcher, WatcherEvent};
use crate::cli::ctl::resource::{self, ObjectSelectionArgs, ResourceRef};
use crate::cli::ctl::session::Session;
use crate::client::http::{list_path, object_path};
use crate::client::{ListOptions, Target};
use crate::model::view;
use crate::object::jsonpath::{Template, relaxed};
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};

/// The `Accept` header that requests a server-side Table.
pub const ACCEPT_TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

/// Arguments of `ctl get`.
#[derive(Args, Clone, Debug, Default)]
pub struct Get {
    #[command(flatten)]
    selection: ObjectSelectionArgs,
    #[command(flatten)]
    files: Files,
    /// Output format: wide, json, yaml, kyaml, name, jsonpath=…, go-template=… or
    /// custom-columns=HEADER:PATH,…
    #[arg(long = "output", short = 'o', value_name = "FORMAT")]
    format: Option<OutputFlag>,
    /// Go template, or the template of -o jsonpath
    #[arg(long, value_name = "TEMPLATE")]
    template: Option<String>,
    /// What `format` and `template` select together.
    #[arg(skip)]
    output: Output,
    /// Get this subresource of the named objects
    #[arg(long, value_name = "NAME", value_parser = ["status", "scale", "resize"])]
    #[arg(conflicts_with_all = ["watch", "watch_only", "raw"])]
    subresource: Option<String>,
    /// Keep managedFields in JSON and YAML
    #[arg(long)]
    show_managed_fields: bool,
    /// Put the type before each name
    #[arg(long)]
    show_kind: bool,
    /// Sort by this JSONPath expression, such as .metadata.name
    #[arg(long, value_name = "PATH", value_parser = relaxed)]
    sort_by: Option<Template>,
    /// Select objects in all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Select objects in every cluster of the federation
    #[arg(long, conflicts_with_all = ["filename", "kustomize", "watch", "watch_only", "raw"])]
    all_clusters: bool,
    /// Watch for changes after listing
    #[arg(long, short = 'w')]
    watch: bool,
    /// Watch for changes without listing first
    #[arg(long)]
    watch_only: bool,
    /// Add a column with all labels
    #[arg(long)]
    show_labels: bool,
    /// Add a column for each of these labels
    #[arg(long, short = 'L', value_name = "LABEL", value_delimiter = ',')]
    label_columns: Vec<String>,
    /// Do not print the header row
    #[arg(long)]
    no_headers: bool,
    /// Do not fail if an object does not exist
    #[arg(long)]
    ignore_not_found: bool,
    /// Print the raw response for an API path, such as /readyz
    #[arg(long, value_name = "PATH")]
    raw: Option<String>,
}

/// The object is a Table, or a Status if the event is an error.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct TableEvent {
    #[serde(rename = "type")]
    kind: String,
    object: Value,
}

/// One resource type to get, and the requested objects. Without names, all objects are listed.
struct ResourceQuery<'s> {
    kind: &'s Kind,
    /// The namespace and name of each object.
    names: Option<Vec<(String, String)>>,
}

impl ResourceQuery<'_> {
    /// Returns the objects in the JSON responses to this query.
    fn objects(&self, responses: Vec<Value>) -> Vec<Value> {
        let mut objects = Vec::new();
        for mut response in responses {
            match (&self.names, response.get_mut("items").map(Value::take)) {
                (None, Some(Value::Array(items))) => {
                    objects.extend(items.into_iter().map(|item| self.kind.with_type_meta(item)));
                }
                _ => objects.push(response),
            }
        }
        objects
    }
}

impl Get {
    /// Returns the command that lists all objects of a type, with their labels.
    pub(super) fn with_labels(type_name: String, output: Output) -> Self {
        let selection = ObjectSelectionArgs { args: vec![type_name], ..Default::default() };
        let format = Some(OutputFlag::Complete(output));
        Self { selection, format, show_labels: true, ..Self::default() }
    }

    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        anyhow::ensure!(
            self.subresource.is_none() || self.selection.has_names() || self.files.is_given(),
            "--subresource needs the name of an object"
        );

        let output = OutputFlag::complete(self.format.as_ref(), self.template.as_deref())?;
        Self { output, ..self.clone() }.get(session).await
    }

    async fn get(&self, session: &Session) -> anyhow::Result<i32> {
        if let Some(path) = &self.raw {
            anyhow::ensure!(
                path.starts_with('/'),
                "--raw requires an absolute path, such as /api/v1/nodes"
            );
            let bytes = session.bytes(path, "application/json, */*").await?;
            output::bytes(&bytes)?;
            return Ok(0);
        }
        if self.all_clusters {
            return all_clusters::run(self, session).await;
        }

        let query = self.build_resource_queries(session).await?;
        if self.watch || self.watch_only {
            let [only] = query.as_slice() else {
                anyhow::bail!("you may only specify a single resource type with --watch");
            };
            let limit = session.http.timeout.unwrap_or(Duration::MAX);
            return tokio::time::timeout(limit, self.watch(session, only)).await.unwrap_or(Ok(0));
        }

        match self.output {
            Output::Standard(OutputFormat::Table | OutputFormat::Wide) => {
                self.print_tables(session, &query).await
            }
            _ => self.print_objects(session, &query).await,
        }
    }

    async fn build_resource_queries<'s>(
        &self,
        session: &'s Session,
    ) -> anyhow::Result<Vec<ResourceQuery<'s>>> {
        let parts: Vec<(String, ResourceRef)> = if self.files.is_given() {
            let found = self.selection.manifests(session, &self.files).await?;
            found.into_iter().map(|it| (it.namespace, ResourceRef::One(it.kind, it.name))).collect()
        } else {
            anyhow::ensure!(
                !self.selection.args.is_empty(),
                "you must specify the type of resource to get; `clusterd ctl api-resources` lists \
                 them"
            );
            let parts = resource::parse_args(session, &self.selection.args).await?;
            parts.into_iter().map(|part| (session.namespace.clone(), part)).collect()
        };

        let mut query: Vec<ResourceQuery> = Vec::new();
        for (namespace, part) in parts {
            match part {
                ResourceRef::All(kind) => query.push(ResourceQuery { kind, names: None }),
                ResourceRef::One(kind, name) => {
                    anyhow::ensure!(
                        !self.all_namespaces || self.files.is_given(),
                        "a resource cannot be retrieved by name across all namespaces"
                    );
                    let name = (namespace, name);
                    match query.iter_mut().find(|entry| entry.kind == kind) {
                        Some(ResourceQuery { names: Some(names), .. }) => names.push(name),
                        _ => query.push(ResourceQuery { kind, names: Some(vec![name]) }),
                    }
                }
            }
        }
        Ok(query)
    }

    fn collection_target(&self, session: &Session, kind: &Kind) -> Target {
        let namespace = if self.all_namespaces { "" } else { session.namespace.as_str() };
        session.target(kind, namespace, "")
    }

    /// Fetches the requested objects of one resource type in the media type `accept`. On an error, prints
    /// it and sets the command's exit code.
    async fn fetch(
        &self,
        session: &Session,
        query: &ResourceQuery<'_>,
        accept: &str,
        code: &mut i32,
    ) -> Vec<Value> {
        let (responses, failures) = self.fetch_quietly(session, query, accept).await;
        for error in failures {
            if !(self.ignore_not_found && error.is_not_found()) {
                notice!("{}", errors::format_status(&error, &error.message));
                *code = errors::EXIT_FAILURE;
            }
        }
        responses
    }

    /// Like [`Self::fetch`], but returns the errors.
    async fn fetch_quietly(
        &self,
        session: &Session,
        query: &ResourceQuery<'_>,
        accept: &str,
    ) -> (Vec<Value>, Vec<Status>) {
        let mut responses = Vec::new();
        let mut failures = Vec::new();

        match &query.names {
            Some(names) => {
                for (namespace, name) in names {
                    let subresource = self.subresource.as_deref().unwrap_or_default();
                    let target = session.target(query.kind, namespace, name).sub(subresource);
                    let include_object =
                        if self.sort_by.is_some() { "?includeObject=Object" } else { "" };
                    let response = match object_path(&target) {
                        Ok(path) => session.json(&(path + include_object), accept).await,
                        Err(error) => Err(error),
                    };
                    match response {
                        Ok(response) => responses.push(response),
                        Err(error) => failures.push(error),
                    }
                }
            }
            None => {
                let target = self.collection_target(session, query.kind);
                let include_object =
                    if self.sort_by.is_some() { "includeObject=Object" } else { "" };
                match session
                    .fetch_list_pages(&target, &self.selection.options(), accept, include_object)
                    .await
                {
                    Ok(pages) => responses = pages,
                    Err(error) => failures.push(error),
                }
            }
        }
        (responses, failures)
    }

    fn table_options(&self, kind: &Kind, kinds: usize) -> TableOptions<'_> {
        TableOptions {
            wide: matches!(self.output, Output::Standard(OutputFormat::Wide)),
            namespace: self.all_namespaces && kind.namespaced,
            label_columns: &self.label_columns,
            labels: self.show_labels,
            kind: kinds > 1 || self.show_kind,
        }
    }

    async fn print_tables(
        &self,
        session: &Session,
        query: &[ResourceQuery<'_>],
    ) -> anyhow::Result<i32> {
        let mut code = 0;
        let mut printed = 0;
        for entry in query {
            let table_options = self.table_options(entry.kind, query.len());
            let mut tables = self.fetch(session, entry, ACCEPT_TABLE, &mut code).await;
            if let Some(path) = &self.sort_by {
                tables = sort_rows(tables, path)?;
            }

            let Some(header) = tables
                .iter()
                .find_map(|table| TableColumnDefinitions::from_table(table, table_options))
            else {
                continue;
            };
            let rows =
                tables.iter().flat_map(|table| header.rows(table, entry.kind, table_options));
            let mut lines: Vec<Vec<String>> = rows.collect();
            if lines.is_empty() {
                continue;
            }

            if !self.no_headers {
                lines.insert(0, header.cells(table_options));
                if printed > 0 {
                    output::print("\n")?;
                }
            }
            output::print(&ColumnWidths::default().lines(&lines))?;
            printed += 1;
        }

        if printed == 0 && code == 0 && !self.ignore_not_found {
            let namespaced = query.iter().any(|entry| entry.kind.namespaced);
            match namespaced && !self.all_namespaces {
                true => notice!("No resources found in {} namespace.", session.namespace),
                false => notice!("No resources found"),
            }
        }
        Ok(code)
    }

    async fn print_objects(
        &self,
        session: &Session,
        query: &[ResourceQuery<'_>],
    ) -> anyhow::Result<i32> {
        let mut code = 0;
        let mut objects = Vec::new();
        for entry in query {
            let responses = self.fetch(session, entry, "application/json", &mut code).await;
            objects.extend(entry.objects(responses).into_iter().map(|it| (entry.kind, it)));
        }

        let single =
            query.len() == 1 && query[0].names.as_ref().is_some_and(|names| names.len() == 1);
        self.print_fetched_objects(objects, single)?;
        Ok(code)
    }

    /// Prints the objects as a List, or if `single` is set, the only object by itself.
    fn print_fetched_objects(
        &self,
        mut objects: Vec<(&Kind, Value)>,
        single: bool,
    ) -> anyhow::Result<()> {
        if let Some(path) = &self.sort_by {
            custom::sort_by_jsonpath(&mut objects, |(_, object)| object, path)?;
        }

        let format = match &self.output {
            Output::Standard(OutputFormat::Name) => {
                let names = objects.iter().map(|(kind, object)| {
                    let name = kind.display_name(meta::name(object));
                    match self.all_clusters {
                        true => format!("{} {name}\n", all_clusters::cluster_of(object)),
                        false => name + "\n",
                    }
                });
                return output::print(&names.collect::<String>());
            }
            Output::Columns(columns) => {
                let objects: Vec<Value> = objects.into_iter().map(|(_, object)| object).collect();
                let table = custom::table(columns, &objects, !self.no_headers);
                return output::print(&table?);
            }
            other => other,
        };

        let print = |object: &Value| {
            output::print_data(&match format {
                Output::Standard(format) if self.show_managed_fields => {
                    output::serialize(object, *format)?
                }
                Output::Standard(format) => output::object(object, *format)?,
                Output::Path(template) => template
                    .print(object)
                    .map_err(|error| anyhow::anyhow!("error executing jsonpath: {error}"))?,
                Output::Kyaml if self.show_managed_fields => output::kyaml::document(object),
                Output::Kyaml => output::kyaml::document(&output::without_managed_fields(object)),
                Output::Go(template) => template.print(object)?,
                Output::Columns(_) => String::new(),
            })
        };

        let mut objects: Vec<Value> = objects.into_iter().map(|(_, object)| object).collect();
        match (single, objects.pop()) {
            (true, None) => {}
            (true, Some(only)) => print(&only)?,
            (false, last) => {
                objects.extend(last);
                print(&output::list(objects))?;
            }
        }
        Ok(())
    }

    async fn watch(&self, session: &Session, query: &ResourceQuery<'_>) -> anyhow::Result<i32> {
        let kind = query.kind;
        let mut options = self.selection.options();
        let target = match query.names.as_deref() {
            None => self.collection_target(session, kind),
            Some([(namespace, name)]) => {
                options.field_selector = format!("metadata.name={name}");
                session.target(kind, namespace, "")
            }
            Some(_) => anyhow::bail!("--watch supports at most one object name"),
        };

        anyhow::ensure!(self.sort_by.is_none(), "--sort-by cannot be used with --watch");
        if matches!(self.output, Output::Standard(OutputFormat::Table | OutputFormat::Wide)) {
            return self.watch_table(session, kind, &target, options).await;
        }

        let watcher = Watcher { session, kind, target, options };
        let mut listed = false;
        let mut printer = self.clone();
        let print = |event: WatcherEvent| {
            match event {
                WatcherEvent::InitDone => listed = true,
                WatcherEvent::Applied(_) if !listed && self.watch_only => {}
                WatcherEvent::Applied(object) | WatcherEvent::Deleted(object) => {
                    if matches!(self.output, Output::Standard(OutputFormat::Yaml)) {
                        output::print("---\n")?;
                    }
                    printer.print_fetched_objects(vec![(kind, object)], true)?;
                    printer.no_headers = true;
                }
            }
            Ok(std::ops::ControlFlow::<i32>::Continue(()))
        };
        watcher.run(print).await
    }

    async fn watch_table(
        &self,
        session: &Session,
        kind: &Kind,
        target: &Target,
        mut options: ListOptions,
    ) -> anyhow::Result<i32> {
        let table_options = self.table_options(kind, 1);
        let pages = session.fetch_list_pages(target, &options, ACCEPT_TABLE, "").await?;
        let mut columns = ColumnWidths::default();
        let mut header = pages
            .iter()
            .find_map(|page| TableColumnDefinitions::from_table(page, table_options))
            .unwrap_or_default();
        options.resource_version =
            pages.last().map(meta::resource_version).unwrap_or("").to_owned();

        let mut header_printed = self.no_headers;
        let mut print = |header: &TableColumnDefinitions, table: &Value| -> anyhow::Result<()> {
            let mut lines = header.rows(table, kind, table_options);
            if !header_printed && !lines.is_empty() {
                lines.insert(0, header.cells(table_options));
                header_printed = true;
            }
            output::print(&columns.lines(&lines))
        };
        if !self.watch_only {
            for page in &pages {
                print(&header, page)?;
            }
        }

        let mut retry = WatchRetry::default();
        loop {
            let mut events = match open_table_watch(session, target, &options).await {
                Ok(events) => events,
                Err(status) => {
                    retry.wait(status).await?;
                    continue;
                }
            };

            while let Some(event) = events.next().await {
                let event = match event {
                    Ok(event) => event,
                    Err(status) => {
                        retry.wait(status).await?;
                        break;
                    }
                };
                retry.reset();

                let event: TableEvent = view::read(&serde_json::from_slice(&event)?);
                let table = &event.object;
                if event.kind == "ERROR" {
                    let status: Status = serde_json::from_value(table.clone())?;
                    return Err(status.into());
                }

                header = TableColumnDefinitions::from_table(table, table_options).unwrap_or(header);
                let last = table["rows"].as_array().and_then(|rows| rows.last());
                let revision = last.map_or("", |row| meta::resource_version(&row["object"]));
                if !revision.is_empty() {
                    options.resource_version = revision.to_owned();
                }
                if event.kind != "BOOKMARK" {
                    print(&header, table)?;
                }
            }
        }
    }
}

/// Merges the rows of all tables into one table, sorted by the value at `path`.
fn sort_rows(mut tables: Vec<Value>, path: &Template) -> anyhow::Result<Vec<Value>> {
    let rows = tables.iter_mut().filter_map(|table| table.get_mut("rows").map(Value::take));
    let mut rows: Vec<Value> = rows.filter_map(|rows| rows.as_array().cloned()).flatten().collect();
    custom::sort_by_jsonpath(&mut rows, |row| &row["object"], path)?;

    tables.truncate(1);
    if let Some(table) = tables.first_mut() {
        table["rows"] = rows.into();
    }
    Ok(tables)
}

async fn open_table_watch(
    session: &Session,
    target: &Target,
    options: &ListOptions,
) -> Result<futures::stream::BoxStream<'static, Result<Bytes>>> {
    let request = Request::builder()
        .uri(list_path(target, options, true))
        .header(header::ACCEPT, ACCEPT_TABLE)
        .body(Full::default())
        .map_err(Status::internal)?;
    Ok(session.http.lines(request).await?.boxed())
}
