//! Writes kubeconfig files for kubectl and `clusterd ctl`.

use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::{Error, Identity, Result, files, keys};
use crate::client::kubeconfig::MASTERS;

/// A kubeconfig with one cluster and one user.
#[derive(Clone, Debug)]
pub struct Kubeconfig {
    /// The server's URL.
    pub server: String,
    /// The URLs of all masters, for clients that can fail over.
    pub masters: Vec<String>,
    /// The cluster CA, in PEM.
    pub ca_pem: String,
    /// The name of the kubeconfig's user entry.
    pub user: String,
    /// The user's certificate and key.
    pub identity: Identity,
}

impl Kubeconfig {
    /// Renders the file as YAML.
    pub(crate) fn to_yaml(&self) -> String {
        let Self { server, user, .. } = self;
        let ca = STANDARD.encode(&self.ca_pem);
        let certificate = STANDARD.encode(&self.identity.certificate_pem);
        // The fabric8 Java client takes every PKCS#8 key for RSA.
        let key = STANDARD.encode(keys::with_algorithm_label(&self.identity.key_pem));

        let mut extensions = String::new();
        if !self.masters.is_empty() {
            let urls: String =
                self.masters.iter().map(|url| format!("        - {url}\n")).collect();
            extensions = format!(
                "    extensions:\n    - name: {MASTERS}\n      extension:\n        servers:\n{urls}"
            );
        }

        format!(
            "apiVersion: v1\nkind: Config\nclusters:\n- name: clusterd\n  cluster:\n    \
             server: {server}\n    certificate-authority-data: {ca}\n{extensions}users:\n\
             - name: {user}\n  user:\n    client-certificate-data: {certificate}\n    \
             client-key-data: {key}\n\
             contexts:\n- name: clusterd\n  context:\n    cluster: clusterd\n    user: {user}\n\
             current-context: clusterd\npreferences: {{}}\n"
        )
    }
}

/// Writes a kubeconfig with mode 0600, unless the file already has this content.
pub fn write(path: &Path, kubeconfig: &Kubeconfig) -> Result<()> {
    if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty())
        && !parent.exists()
    {
        // The directory is world-readable; the kubeconfig's own mode restricts access.
        let created = std::fs::DirBuilder::new().recursive(true).mode(0o755).create(parent);
        created.map_err(|source| Error::File { path: parent.to_owned(), source })?;
    }

    let text = kubeconfig.to_yaml();
    if files::read(path)?.as_deref() == Some(text.as_str()) {
        return Ok(());
    }
    files::write(path, &text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::Leaf;
    use crate::certificates::tests::temporary_pki;
    use crate::object::schema::decode::yaml_documents;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn the_file_is_yaml_that_names_server_and_user() {
        let (dir, _, pki) = temporary_pki();
        let path = dir.path().join("etc/kubeconfig.yaml");
        let kubeconfig = Kubeconfig {
            server: "https://127.0.0.1:6443".to_owned(),
            masters: ["https://10.0.0.1:6443", "https://10.0.0.2:6443"].map(str::to_owned).into(),
            ca_pem: pki.ca().pem().to_owned(),
            user: "admin".to_owned(),
            identity: pki.identity(Leaf::Admin).unwrap(),
        };
        write(&path, &kubeconfig).unwrap();
        let mode = std::fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, 0o600);
        let text = std::fs::read_to_string(&path).unwrap();
        let value = yaml_documents(text.as_bytes()).unwrap().remove(0);
        assert_eq!(value["clusters"][0]["cluster"]["server"], "https://127.0.0.1:6443");
        let key = STANDARD.decode(value["users"][0]["user"]["client-key-data"].as_str().unwrap());
        let key = String::from_utf8(key.unwrap()).unwrap();
        assert!(key.starts_with("-----BEGIN EC PRIVATE KEY-----"));
        assert_eq!(
            keys::read_key_pair(&key).unwrap().public_key_pem(),
            keys::read_key_pair(&kubeconfig.identity.key_pem).unwrap().public_key_pem()
        );
        assert_eq!(value["current-context"], "clusterd");
        let access = crate::client::kubeconfig::load(&path, None).unwrap();
        assert_eq!(access.server, kubeconfig.server);
        assert_eq!(access.others, kubeconfig.masters);
    }
}
