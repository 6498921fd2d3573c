//! `clusterd test-server`, by itself and as envtest starts it.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::ports::free_port;
use crate::support::process::{CLUSTERD, Process, output, test_command};
use crate::support::wait::{eventually, text};

/// A working directory. Its `tmp` is the servers' `TMPDIR`, and `assets` is for envtest.
struct Workspace(tempfile::TempDir);

impl Workspace {
    fn new() -> Self {
        let work = Self(tempfile::tempdir().unwrap());
        fs::create_dir(work.path("tmp")).unwrap();
        output(work.server().args(["--assets", "assets"])).unwrap();
        work
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    fn command(&self, program: &str) -> Command {
        let mut command = test_command(program);
        command.current_dir(self.0.path()).env("TMPDIR", self.path("tmp"));

        // A master would refuse both.
        command.env("CLUSTERD_CONFIG", self.path("missing")).env("CLUSTERD_HTTPS_PORT", "none");
        command
    }

    fn server(&self) -> Command {
        let mut command = self.command(&CLUSTERD);
        command.arg("test-server");
        command
    }

    fn asset(&self, name: &str) -> Command {
        self.command(self.path("assets").join(name).to_str().unwrap())
    }

    /// Starts a server that prints to the file `kubeconfig`.
    fn start(&self, arguments: &[&str]) -> Process {
        let file = fs::File::create(self.path("kubeconfig")).unwrap();
        let child = self.server().args(arguments).stdout(file).stderr(Stdio::null()).spawn();
        let mut server = Process(child.unwrap());

        eventually("the server prints", || {
            server.assert_running();
            fs::read(self.path("kubeconfig")).unwrap().pop()
        });
        server
    }

    fn kubectl(&self, line: &str) -> Result<String, String> {
        let mut command = self.asset("kubectl");
        command.env_remove("CLUSTERD_CONFIG").arg("--kubeconfig=kubeconfig");
        output(command.args(line.split(' ')))
    }

    fn create(&self, object: &Value) -> Value {
        self.write("object.json", &object.to_string());
        serde_json::from_str(&self.kubectl("create -f object.json -o json").unwrap()).unwrap()
    }

    fn directories(&self) -> usize {
        fs::read_dir(self.path("tmp")).unwrap().count()
    }

    /// Writes `NAME-ca.crt`, and `NAME.crt` with its key.
    fn issue(&self, name: &str) {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();

        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.distinguished_name.push(DnType::OrganizationName, "system:masters");

        self.write(&format!("{name}-ca.crt"), &ca.pem());
        self.write(&format!("{name}.crt"), &params.signed_by(&key, &ca).unwrap().pem());
        self.write(&format!("{name}.key"), &key.serialize_pem());
    }

    fn curl(&self, line: &str) -> Result<String, String> {
        output(self.command("curl").args(["-fsS", "--noproxy", "*"]).args(line.split(' ')))
    }
}

#[test]
fn a_command_gets_the_server_and_decides_the_exit_code() {
    let work = Workspace::new();
    let script = "unset CLUSTERD_CONFIG; $KUBEBUILDER_ASSETS/kubectl get svc -A -o name; exit 7";

    let failed = work.server().args(["--", "sh", "-c", script]).output().unwrap();
    assert_eq!(text(&failed), "service/kubernetes\n");
    assert_eq!(failed.status.code(), Some(7));

    let missing = work.server().args(["--", "./missing"]).output().unwrap();
    assert_eq!(missing.status.code(), Some(127));

    let waiting = work.start(&["--", "sh", "-c", "echo started; exec sleep 600"]);
    assert_eq!(waiting.end(Signal::TERM).code(), Some(143));
    assert_eq!(work.directories(), 0);
}

#[test]
fn the_next_server_removes_the_directory_of_a_killed_one_and_no_other() {
    let work = Workspace::new();
    let unrelated = work.path("tmp/clusterd-test-server-notes");
    fs::create_dir(&unrelated).unwrap();

    let running = work.start(&[]);
    work.start(&[]).end(Signal::KILL);
    assert_eq!(work.directories(), 3);

    output(work.server().args(["--", "true"])).unwrap();
    assert_eq!(work.directories(), 2);

    assert!(running.end(Signal::INT).success());
    assert_eq!(work.directories(), 1);
    assert!(unrelated.exists());
}

#[test]
fn garbage_and_namespaces_are_collected_while_workloads_stay_untouched() {
    let work = Workspace::new();
    let _server = work.start(&[]);
    work.kubectl("create deployment web --image=web").unwrap();

    let namespace = work.create(&json!({"apiVersion": "v1", "kind": "Namespace",
        "metadata": {"name": "shop"}}));
    let uid = &namespace["metadata"]["uid"];
    let owner = json!({"apiVersion": "v1", "kind": "Namespace", "name": "shop", "uid": uid});
    work.create(&json!({"apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "owned", "ownerReferences": [owner]}}));
    work.create(&json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": "data", "namespace": "shop"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}}}));

    work.kubectl("delete namespace shop --wait=false").unwrap();
    eventually("only the Deployment is left", || {
        let left = work.kubectl("get deploy,rs,secrets,pvc -A -o name").unwrap();
        (left == "deployment.apps/web\n").then_some(())
    });
}

#[test]
fn workload_controllers_and_the_scheduler_run_on_request() {
    let work = Workspace::new();
    let _server = work.start(&["--controllers=all"]);
    work.kubectl("create deployment web --image=web").unwrap();

    eventually("the scheduler has seen a pod", || {
        work.kubectl("get pods -o json").unwrap().find("Unschedulable")
    });
}

#[test]
fn envtest_brings_its_own_ports_and_keys() {
    let work = Workspace::new();
    for name in ["apiserver", "user", "signer"] {
        work.issue(name);
    }
    for program in ["etcd", "kube-apiserver"] {
        assert!(!output(work.asset(program).arg("--help")).unwrap().contains("insecure-port"));
    }

    let etcd_url = format!("http://127.0.0.1:{}", free_port());
    let flag = format!("--listen-client-urls={etcd_url}");
    let etcd = Process::logged(work.asset("etcd").arg(flag), &work.path("log"));
    eventually("etcd is healthy", || work.curl(&format!("{etcd_url}/health")).ok());

    let port = free_port();
    let flags = format!(
        "--allow-privileged=true --authorization-mode=RBAC --bind-address=127.0.0.1 --cert-dir=. \
         --client-ca-file=user-ca.crt --disable-admission-plugins=ServiceAccount \
         --etcd-servers={etcd_url} --secure-port={port} --service-cluster-ip-range=10.9.0.0/24 \
         --service-account-issuer=https://issuer.test/ --service-account-key-file=signer.crt \
         --service-account-signing-key-file=signer.key"
    );
    let mut server = Process(work.asset("kube-apiserver").args(flags.split(' ')).spawn().unwrap());
    let api = format!("--cacert apiserver-ca.crt https://127.0.0.1:{port}");
    eventually("the API is healthy", || {
        server.assert_running();
        work.curl(&format!("{api}/healthz")).ok()
    });

    let user = format!("--cert user.crt --key user.key {api}");
    assert!(work.curl(&format!("{user}/api/v1/services")).unwrap().contains("10.9.0.1"));
    let discovery = work.curl(&format!("{user}/.well-known/openid-configuration")).unwrap();
    assert!(discovery.contains("https://issuer.test/"), "{discovery}");

    let stranger = format!("--cert signer.crt --key signer.key {api}/api");
    assert!(work.curl(&stranger).unwrap_err().contains("401"));

    assert!(server.end(Signal::TERM).success() && etcd.end(Signal::TERM).success());
    assert_eq!(work.directories(), 0);
}

#[test]
fn the_server_ends_with_a_test_that_crashes() {
    let work = Workspace::new();
    let script = "assets/kube-apiserver --secure-port=0 & wait";
    let test = Process::logged(work.command("sh").args(["-c", script]), &work.path("log"));
    eventually("the server starts", || (work.directories() == 1).then_some(()));

    test.end(Signal::KILL);
    eventually("the server is gone", || (work.directories() == 0).then_some(()));
}

#[test]
fn a_refusal_reaches_a_test_that_discards_the_output() {
    let work = Workspace::new();

    for (flag, cause) in [
        ("--feature-gates=A=true", "CLUSTERD_TEST_IGNORE_FLAGS=feature-gates"),
        ("--bind-address=0.0.0.0", "use a loopback address"),
        ("--disable-admission-plugins=ResourceQuota", "cannot switch ResourceQuota"),
    ] {
        let script = format!("assets/kube-apiserver --secure-port=0 {flag} 2>/dev/null & wait $!");
        let error = output(work.command("sh").args(["-c", &script])).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
    assert_eq!(work.directories(), 0);
}

#[test]
fn assets_can_be_linked_again_but_replace_no_other_program() {
    let work = Workspace::new();
    output(work.server().args(["--assets", "assets"])).unwrap();

    work.write("kube-apiserver", "real");
    let error = output(work.server().args(["--assets", "."])).unwrap_err();
    assert!(error.contains("is another program"), "{error}");
    assert_eq!(fs::read_to_string(work.path("kube-apiserver")).unwrap(), "real");
}

#[test]
fn the_help_of_kubectl_names_a_command_that_exists() {
    let help = Workspace::new().kubectl("--help").unwrap();
    assert!(help.contains("Usage: clusterd ctl"), "{help}");
}
