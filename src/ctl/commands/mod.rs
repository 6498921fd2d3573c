//! The subcommands of `ctl`, one module each, named as in kubectl.
//!
//! To add one, write its module and add a line to the `commands!` list below.

mod api_resources;
mod api_versions;
mod apply;
mod attach;
mod auth;
mod config;
mod cordon;
mod cp;
mod create;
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
mod label;
mod logs;
mod patch;
mod port_forward;
mod rollout;
mod run;
mod scale;
mod set;
mod taint;
mod top;
mod version;
mod wait;

use clap::Subcommand;

use crate::ctl::session::{Global, Session};

/// The verbs: the text of its help, its name, and its options with their `run`.
macro_rules! verbs {
    ($($(#[$help:meta])* $name:ident($options:ty),)*) => {
        #[derive(Debug, Subcommand)]
        pub(super) enum Verb {
            $($(#[$help])* $name(Box<$options>),)*
            /// Look at the kubeconfig, or choose a context
            Config(config::Config),
        }

        pub(super) async fn dispatch(verb: Verb, global: &Global) -> anyhow::Result<i32> {
            match verb {
                $(Verb::$name(options) => options.run(&Session::open(global)?).await,)*
                Verb::Config(options) => options.run(global).await,
            }
        }
    };
}

verbs! {
    /// Print objects
    Get(get::Get),
    /// Show an object in detail, with its events
    Describe(describe::Describe),
    /// Create objects from a file, or a namespace, ConfigMap or deployment from arguments
    Create(create::Create),
    /// Bring objects to what a file says (server-side apply)
    Apply(apply::Apply),
    /// Delete objects
    Delete(delete::Delete),
    /// Set the number of replicas
    Scale(scale::Scale),
    /// Follow, look back at, undo, restart, pause or resume a rollout
    Rollout(rollout::Rollout),
    /// Print what a container wrote
    Logs(logs::Logs),
    /// Run a command in a container
    Exec(exec::Exec),
    /// Join the process that a container runs
    Attach(attach::Attach),
    /// Copy files and directories to and from containers
    Cp(cp::Cp),
    /// Forward local ports to a pod
    PortForward(port_forward::PortForward),
    /// Print what happened lately
    Events(events::Events),
    /// Wait until objects are in a state
    Wait(wait::Wait),
    /// Run an image in a pod
    Run(run::Run),
    /// Make a Service for an object's pods
    Expose(expose::Expose),
    /// Change an object in an editor
    Edit(edit::Edit),
    /// Change parts of objects
    Patch(patch::Patch),
    /// Change images, environment or resources of containers
    Set(set::Set),
    /// Show what an apply would change
    Diff(diff::Diff),
    /// Say what the fields of a kind mean
    Explain(explain::Explain),
    /// Ask who you are and what you may do
    Auth(auth::Auth),
    /// Show what nodes or pods use
    Top(top::Top),
    /// Change the labels of objects
    Label(label::Label),
    /// Change the annotations of objects
    Annotate(label::Annotate),
    /// Let no new pods come to nodes
    Cordon(cordon::Cordon),
    /// Let new pods come to nodes again
    Uncordon(cordon::Uncordon),
    /// Close nodes and move their pods away
    Drain(drain::Drain),
    /// Change the taints of nodes
    Taint(taint::Taint),
    /// List the kinds that the server knows
    ApiResources(api_resources::ApiResources),
    /// List the versions that the server knows
    ApiVersions(api_versions::ApiVersions),
    /// Print the versions of client and server
    Version(version::Version),
}
