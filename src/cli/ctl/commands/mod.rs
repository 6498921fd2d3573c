//! The subcommands of `ctl`, one module each, named as in kubectl.
//!
//! To add one, write its module and add a line to the `commands!` list below.

mod access;
mod alerts;
mod api_resources;
mod api_versions;
mod apply;
mod attach;
mod auth;
mod autoscale;
mod certificate;
mod changes;
mod cluster;
mod cluster_info;
mod config;
mod cordon;
mod cp;
mod create;
mod dashboard;
mod debug;
mod delete;
mod describe;
mod diff;
mod drain;
mod edit;
mod events;
mod exec;
mod explain;
mod expose;
mod get;
mod image;
mod kustomize;
mod label;
mod logs;
mod patch;
mod port_forward;
mod proxy;
mod query;
mod replace;
mod restore;
mod rollout;
mod run;
mod scale;
mod search;
mod set;
mod stack;
mod status;
mod taint;
mod top;
mod version;
mod volume;
mod wait;
mod why;

use clap::Subcommand;

use crate::cli::ctl::session::{GlobalFlags, Session};

/// Defines `Command` and `dispatch`. Each entry is a help text, a name, and an options type whose
/// `run(&self, &Session)` method returns the exit code.
macro_rules! commands {
    ($($(#[$help:meta])* $name:ident($options:ty),)*) => {
        #[derive(Debug, Subcommand)]
        pub(super) enum Command {
            /// Create resources from manifests or from arguments
            Create(Box<create::Create>),
            $($(#[$help])* $name(Box<$options>),)*
            /// Deploy, list and remove stacks from Compose files
            Stack(Box<stack::Stack>),
            /// Give a person or a CI job an expiring kubeconfig for a namespace
            Access(Box<access::Access>),
            /// Show or change the kubeconfig
            Config(Box<config::Config>),
            /// Print the manifests of a kustomization (requires kustomize or kubectl)
            Kustomize(kustomize::Kustomize),
            /// Print the versions of client and server
            Version(version::Version),
        }

        pub(super) async fn dispatch(
            command: Command,
            global: &GlobalFlags,
        ) -> anyhow::Result<i32> {
            match command {
                $(Command::$name(options) => options.run(&Session::open(global)?).await,)*
                Command::Create(options) => options.run(global).await,
                Command::Kustomize(options) => options.run().await,
                Command::Version(options) => options.run(global).await,
                Command::Stack(options) => options.run(global).await,
                Command::Access(options) => options.run(global).await,
                Command::Config(options) => options.run(global).await,
            }
        }
    };
}

commands! {
    /// Show what is broken and what is at risk (exits with 1 if something fails)
    Status(status::Status),
    /// Find out why an object or a URL fails
    Why(why::Why),
    /// List or display resources
    Get(get::Get),
    /// Show the details and events of resources
    Describe(describe::Describe),
    /// Create or update resources from manifests
    Apply(apply::Apply),
    /// Overwrite resources with manifests, or delete and recreate them
    Replace(replace::Replace),
    /// Delete resources by name, selector or manifest
    Delete(delete::Delete),
    /// Set the replica count of a workload
    Scale(scale::Scale),
    /// Create a HorizontalPodAutoscaler for a workload
    Autoscale(autoscale::Autoscale),
    /// Manage the rollout of a Deployment, DaemonSet or StatefulSet
    Rollout(rollout::Rollout),
    /// Print container logs
    Logs(logs::Logs),
    /// Search the stored logs and events of all nodes, also of deleted pods
    Search(search::Search),
    /// Run a command in a container
    Exec(exec::Exec),
    /// Attach to a running container
    Attach(attach::Attach),
    /// Start a debugging container in a pod, in a copy of it, or on a node
    Debug(debug::DebugCommand),
    /// Copy files and directories to and from containers (requires tar in the container)
    Cp(cp::Cp),
    /// Forward local ports to a pod
    PortForward(port_forward::PortForward),
    /// Serve the API on a local port, with your credentials
    Proxy(proxy::Proxy),
    /// List recent events
    Events(events::Events),
    /// Show who changed what in the last week, with the differences
    Changes(changes::Changes),
    /// Wait for a condition on resources
    Wait(wait::Wait),
    /// Create a pod that runs an image
    Run(run::Run),
    /// Create a Service for a pod, workload or existing Service
    Expose(expose::Expose),
    /// Edit resources in $KUBE_EDITOR, $EDITOR or vi
    Edit(edit::Edit),
    /// Update resources with a strategic merge, JSON merge or JSON patch
    Patch(patch::Patch),
    /// Update container images, environment variables or resource requirements
    Set(set::Set),
    /// Compare live resources with the result of applying manifests (exits with 1 if they differ)
    Diff(diff::Diff),
    /// Show the API documentation of a resource type or field
    Explain(explain::Explain),
    /// Check your identity and permissions
    Auth(auth::Auth),
    /// Approve or deny CertificateSigningRequests
    Certificate(certificate::Certificate),
    /// Show the CPU and memory usage of nodes or pods
    Top(top::Top),
    /// Evaluate a PromQL expression on the cluster's metrics
    Query(query::Query),
    /// List and silence alerts, and set where they are sent
    Alerts(alerts::Alerts),
    /// Add, update or remove labels
    Label(label::Label),
    /// Add, update or remove annotations
    Annotate(label::Annotate),
    /// Mark nodes as unschedulable
    Cordon(cordon::Cordon),
    /// Mark nodes as schedulable
    Uncordon(cordon::Uncordon),
    /// Cordon nodes and evict their pods
    Drain(drain::Drain),
    /// Add, update or remove node taints
    Taint(taint::Taint),
    /// Back up, restore and move the data of local-path volumes
    Volume(volume::Volume),
    /// Restore a namespace with its objects and volumes
    Restore(restore::Restore),
    /// Push images from this host's Docker to the cluster, without a registry
    Image(image::Image),
    /// Join, list or remove the members of a federation
    Cluster(cluster::Cluster),
    /// Print a one-time link that signs in to the web dashboard
    Dashboard(dashboard::Dashboard),
    /// Print the addresses of the control plane and of the cluster's Services
    ClusterInfo(cluster_info::ClusterInfo),
    /// List the resource types that the server supports
    ApiResources(api_resources::ApiResources),
    /// List the API versions that the server supports
    ApiVersions(api_versions::ApiVersions),
}
