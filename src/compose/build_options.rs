//! Turns a service's `build` into the options and variables of `docker build`.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Result, bail};

use super::project::builds::{Build, SERVICE_CONTEXT};
use super::project::model::{Data, Pairs, Ulimit};
use crate::model::stack_variables::is_credential;

/// The starts of the names of variables that change what the `docker` command does.
const DOCKER_VARIABLES: [&str; 7] =
    ["DOCKER_", "BUILDX_", "BUILDKIT_", "HTTP", "ALL_", "SSH_", "SSL_"];

pub(crate) fn steers_docker(variable: &str) -> bool {
    let upper = variable.to_uppercase();
    DOCKER_VARIABLES.iter().any(|start| upper.starts_with(start))
}

/// What builds an image.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Builder {
    Classic,
    /// BuildKit on Docker's own image store, which exports a cache only inside the image.
    BuildKit,
    BuildKitWithExport,
}

/// The options of one `docker build`, without its tags and its context.
#[derive(Default)]
pub(crate) struct Invocation {
    pub options: Vec<String>,
    /// Carries the private values, because other users of a machine can read a process's arguments.
    pub environment: Pairs,
    /// Says which keys the builder cannot follow. The image is the same without them.
    pub warnings: Vec<String>,
}

/// Formats a field of an option that Docker reads as CSV.
fn csv_field(text: &str) -> String {
    if text.contains([',', '"']) {
        format!("\"{}\"", text.replace('"', "\"\""))
    } else {
        text.into()
    }
}

impl Invocation {
    /// `bases` has the image of each service that the build uses as a context.
    pub(crate) fn new(
        build: &Build,
        secrets: &BTreeMap<String, Data>,
        bases: &BTreeMap<&str, String>,
        builder: Builder,
    ) -> Result<Self> {
        if builder == Builder::Classic {
            refuse_keys_of_buildkit(build)?;
        }

        let mut invocation = Self::default();
        invocation.add_plain_options(build);
        invocation.add_arguments(&build.args);
        invocation.add_caches(build, builder);

        for (name, context) in &build.additional_contexts {
            let base = context.strip_prefix(SERVICE_CONTEXT).and_then(|base| bases.get(base));
            let context = base.map_or(context.clone(), |image| format!("docker-image://{image}"));
            invocation.add("build-context", &format!("{name}={context}"));
        }
        for secret in &build.secrets {
            let id = secret.target.as_ref().unwrap_or(&secret.source);
            invocation.add_secret(id, &secret.source, secrets.get(&secret.source))?;
        }
        Ok(invocation)
    }

    pub(crate) fn add(&mut self, flag: &str, value: &str) {
        self.options.push(format!("--{flag}={value}"));
    }

    fn add_plain_options(&mut self, build: &Build) {
        if let Some(file) = &build.dockerfile {
            // Docker finds the file of a remote context in it, and that of a local one in the working
            // directory.
            let context = Path::new(&build.context);
            let base = if context.is_absolute() { context } else { Path::new("") };
            self.add("file", &base.join(file).display().to_string());
        }

        build.target.iter().for_each(|target| self.add("target", target));
        build.network.iter().for_each(|network| self.add("network", network));
        build.no_cache_filter.iter().for_each(|stage| self.add("no-cache-filter", stage));
        build.entitlements.iter().for_each(|entitlement| self.add("allow", entitlement));
        if build.privileged {
            self.add("allow", "security.insecure");
        }
        if let Some(size) = build.shm_size.filter(|size| *size > 0) {
            self.add("shm-size", &size.to_string());
        }

        for (key, value) in &build.labels {
            self.add("label", &format!("{key}={value}"));
        }
        for (host, addresses) in &build.extra_hosts {
            addresses.iter().for_each(|address| self.add("add-host", &format!("{host}:{address}")));
        }
        for (name, Ulimit { soft, hard }) in &build.ulimits {
            self.add("ulimit", &format!("{name}={soft}:{hard}"));
        }
        for (id, path) in &build.ssh {
            self.add("ssh", &if path.is_empty() { id.clone() } else { format!("{id}={path}") });
        }

        self.options.extend(build.no_cache.then(|| "--no-cache".to_owned()));
        self.options.extend(build.pull.then(|| "--pull".to_owned()));
    }

    fn add_arguments(&mut self, arguments: &Pairs) {
        for (name, value) in arguments {
            if is_credential(name, value) && !steers_docker(name) {
                // Docker takes an argument without a value from its environment.
                self.add("build-arg", name);
                self.environment.insert(name.clone(), value.clone());
            } else {
                self.add("build-arg", &format!("{name}={value}"));
            }
        }
    }

    /// A cache only saves time, so one that the builder cannot use must not fail the build.
    fn add_caches(&mut self, build: &Build, builder: Builder) {
        for cache in &build.cache_from {
            if builder == Builder::Classic && cache.contains('=') {
                self.warnings.push("cache_from: without BuildKit, only images are caches".into());
            } else {
                self.add("cache-from", cache);
            }
        }

        for cache in &build.cache_to {
            let is_inline = cache.split(',').any(|field| field == "type=inline");
            if builder == Builder::BuildKitWithExport || (builder == Builder::BuildKit && is_inline)
            {
                self.add("cache-to", cache);
            } else {
                let text = "cache_to: no cache is exported, because that needs BuildKit and \
                            Docker's containerd image store";
                self.warnings.push(text.to_owned());
            }
        }
        self.warnings.dedup();
    }

    fn add_secret(&mut self, id: &str, name: &str, data: Option<&Data>) -> Result<()> {
        let source = match data {
            Some(Data { file: Some(path), .. }) => format!("src={}", path.display()),
            Some(Data { content: Some(content), .. }) => {
                let variable = format!("CLUSTERD_BUILD_SECRET_{}", self.environment.len());
                self.environment.insert(variable.clone(), content.clone());
                format!("env={variable}")
            }
            _ => {
                bail!("the secret {name} needs a `file`, or an `environment` variable that is set")
            }
        };

        self.add("secret", &format!("{},{}", csv_field(&format!("id={id}")), csv_field(&source)));
        Ok(())
    }
}

fn refuse_keys_of_buildkit(build: &Build) -> Result<()> {
    for (key, is_unused) in [
        ("additional_contexts", build.additional_contexts.is_empty()),
        ("entitlements", build.entitlements.is_empty()),
        ("no_cache_filter", build.no_cache_filter.is_empty()),
        ("privileged", !build.privileged),
        ("secrets", build.secrets.is_empty()),
        ("ssh", build.ssh.is_empty()),
    ] {
        anyhow::ensure!(
            is_unused,
            "`{key}` needs BuildKit: install Docker's buildx plug-in (the package docker-buildx or \
             docker-buildx-plugin), and do not set DOCKER_BUILDKIT=0"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn invocation(keys: &str, builder: Builder) -> Result<Invocation> {
        let project = crate::compose::project::from_text(&format!(
            "{{services: {{base: {{build: .}}, web: {{build: {{{keys}}}}}}},
              secrets: {{file: {{file: 'a,b'}}, token: {{environment: FROM_DOT_ENV}}}}}}"
        ))?;
        let build = project.services["web"].build.as_ref().unwrap();
        let bases = [("base", "app-base:1".to_owned())].into();
        Invocation::new(build, &build.inputs.secrets, &bases, builder)
    }

    #[test]
    fn each_key_becomes_its_option() {
        for (keys, expected) in [
            ("context: app, dockerfile: D, target: t", "--file=/project/app/D --target=t"),
            ("context: 'https://git.test/a', dockerfile: D", "--file=D"),
            ("args: [A=1], no_cache_filter: assets", "--no-cache-filter=assets --build-arg=A=1"),
            ("extra_hosts: ['a=::1'], shm_size: 1k", "--shm-size=1024 --add-host=a:::1"),
            (
                "ulimits: {nofile: 9}, privileged: true",
                "--allow=security.insecure --ulimit=nofile=9:9",
            ),
            ("ssh: [default, git=key]", "--ssh=default --ssh=git=/project/key"),
            ("secrets: [file]", "--secret=id=file,\"src=/project/a,b\""),
            (
                "additional_contexts: [a=service:base, b=../b]",
                "--build-context=a=docker-image://app-base:1 --build-context=b=/b",
            ),
        ] {
            assert_eq!(invocation(keys, Builder::BuildKit).unwrap().options.join(" "), expected);
        }
    }

    #[test]
    fn private_values_are_no_arguments() {
        let keys = "secrets: [{source: token, target: npm}], args: [NPM_TOKEN=$FROM_DOT_ENV]";
        let Invocation { options, environment, .. } = invocation(keys, Builder::BuildKit).unwrap();
        assert_eq!(
            options,
            ["--build-arg=NPM_TOKEN", "--secret=id=npm,env=CLUSTERD_BUILD_SECRET_1"]
        );
        assert_eq!(Vec::from_iter(environment.values()), ["walnut-41", "walnut-41"]);
    }

    #[test]
    fn the_classic_builder_does_without_a_cache_but_not_without_a_secret() {
        let keys = "cache_from: [web:1, 'type=gha'], cache_to: ['type=gha']";
        let built = invocation(keys, Builder::Classic).unwrap();
        assert_eq!(built.options, ["--cache-from=web:1"]);
        assert_eq!(built.warnings.len(), 2);

        let error = invocation("secrets: [file]", Builder::Classic).err().unwrap();
        assert!(error.to_string().contains("`secrets` needs BuildKit"));
    }
}
