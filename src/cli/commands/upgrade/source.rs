//! Reads a release from a directory or a web server.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use tokio::io::AsyncReadExt;
use url::Url;

use crate::cluster::upgrades::release::{
    ARCHIVE_BYTES_MAX, Architecture, Archive, CHECKSUMS_FILE, Checksum, Release, SIGNATURE_FILE,
    TEXT_BYTES_MAX, Trust,
};
use crate::stdx::net::connector;
use crate::stdx::net::tls::TrustedCertificates;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const REDIRECTS_MAX: usize = 10;
/// The endings of the files of a release, any of which stands for the release.
const FILE_ENDINGS: [&str; 5] = [".tar.gz", ".deb", ".rpm", CHECKSUMS_FILE, SIGNATURE_FILE];

/// Where the files of a release are.
enum Location {
    Directory(PathBuf),
    /// The URL ends with a slash.
    Web(Url),
    /// The release is this executable alone.
    Executable(Bytes),
}

pub(super) struct Source {
    pub(super) release: Release,
    location: Location,
}

impl Source {
    /// Reads the checksums and the signature, and verifies them if `trust` names a key.
    pub(super) async fn open(argument: &str, trust: Trust) -> anyhow::Result<Self> {
        let location = locate(argument).await?;

        let release = match &location {
            Location::Executable(content) => describe_executable(argument, content, &trust)?,
            _ => read_release(&location, trust).await?,
        };
        if release.trust != Trust::HostKeys {
            release.verify(&[])?;
        }

        // The file that was named must not be passed over for another version in its directory.
        let name = argument.rsplit('/').next().unwrap_or_default();
        let is_listed = release.checksums.lines().any(|line| line.ends_with(name));
        anyhow::ensure!(
            is_listed || !FILE_ENDINGS[..3].iter().any(|ending| name.ends_with(ending)),
            "the {CHECKSUMS_FILE} beside {name} does not list it"
        );
        Ok(Self { release, location })
    }

    /// Reads an archive and verifies its checksum.
    pub(super) async fn read(&self, archive: &Archive) -> anyhow::Result<Bytes> {
        let content = self.location.read(&archive.name, ARCHIVE_BYTES_MAX).await?;

        anyhow::ensure!(
            Checksum::of(&content[..])? == archive.sha256,
            "{} has the wrong checksum: it is damaged or incomplete",
            archive.name
        );
        Ok(content)
    }
}

async fn locate(argument: &str) -> anyhow::Result<Location> {
    let is_release_file = FILE_ENDINGS.iter().any(|ending| argument.ends_with(ending));

    if argument.starts_with("http://") || argument.starts_with("https://") {
        let mut url = Url::parse(argument).context("invalid URL")?;
        if !is_release_file && !url.path().ends_with('/') {
            url.set_path(&format!("{}/", url.path()));
        }
        return Ok(Location::Web(url.join(".")?));
    }

    let path = Path::new(argument.strip_prefix("file://").unwrap_or(argument));
    let metadata = path.metadata().with_context(|| format!("cannot read {argument}"))?;
    if metadata.is_dir() {
        Ok(Location::Directory(path.to_owned()))
    } else if is_release_file {
        Ok(Location::Directory(path.with_file_name("")))
    } else {
        Ok(Location::Executable(read_file(path, ARCHIVE_BYTES_MAX).await?))
    }
}

fn describe_executable(path: &str, content: &[u8], trust: &Trust) -> anyhow::Result<Release> {
    let architecture = Architecture::of_executable(content).with_context(|| {
        format!("{path} is neither a file of a release nor an executable for amd64 or arm64")
    })?;
    anyhow::ensure!(
        *trust == Trust::Unsigned,
        "a single executable has no signature: name a release, or pass --unsigned"
    );

    Ok(Release::of_executable(architecture, &Checksum::of(content)?))
}

async fn read_release(location: &Location, trust: Trust) -> anyhow::Result<Release> {
    let checksums = location.read_text(CHECKSUMS_FILE).await?;
    if trust == Trust::Unsigned {
        return Ok(Release { checksums, signature: None, trust });
    }

    let signature = location.read_text(SIGNATURE_FILE).await;
    let signature =
        signature.context("the release has no signature; for your own, pass --unsigned")?;
    Ok(Release { checksums, signature: Some(signature), trust })
}

impl Location {
    async fn read(&self, name: &str, bytes_max: u64) -> anyhow::Result<Bytes> {
        match self {
            Self::Directory(dir) => read_file(&dir.join(name), bytes_max).await,
            Self::Executable(content) => Ok(content.clone()),
            Self::Web(base) => {
                let url = base.join(name)?;
                let content = download(&url, bytes_max).await;

                // The URL may contain a password.
                let place = format!("{}{}", url.origin().ascii_serialization(), url.path());
                content.with_context(|| format!("cannot download {place}"))
            }
        }
    }

    async fn read_text(&self, name: &str) -> anyhow::Result<String> {
        let content = self.read(name, TEXT_BYTES_MAX).await?;
        String::from_utf8(content.into()).with_context(|| format!("{name} is not text"))
    }
}

async fn read_file(path: &Path, bytes_max: u64) -> anyhow::Result<Bytes> {
    let context = || format!("cannot read {}", path.display());
    let file = tokio::fs::File::open(path).await.with_context(context)?;

    let mut content = Vec::new();
    file.take(bytes_max + 1).read_to_end(&mut content).await.with_context(context)?;
    anyhow::ensure!(
        content.len() as u64 <= bytes_max,
        "{} is larger than {bytes_max} bytes",
        path.display()
    );
    Ok(content.into())
}

async fn download(url: &Url, bytes_max: u64) -> anyhow::Result<Bytes> {
    let tls = TrustedCertificates::of_system().client_builder()?.with_no_client_auth();
    // GitHub redirects to the files of a release. The signature makes up for an untrusted path.
    let client = connector::http_client(url.as_str(), tls)
        .redirect(reqwest::redirect::Policy::limited(REDIRECTS_MAX))
        .user_agent(concat!("clusterd-upgrade/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(STALL_TIMEOUT)
        .build()?;

    let mut response = client.get(url.clone()).send().await.map_err(reqwest::Error::without_url)?;
    anyhow::ensure!(response.status().is_success(), "HTTP {}", response.status());

    let mut content = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(reqwest::Error::without_url)? {
        content.extend_from_slice(&chunk);
        anyhow::ensure!(content.len() as u64 <= bytes_max, "it is larger than {bytes_max} bytes");
    }
    Ok(content.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_url_may_name_the_release_or_a_file_in_it() {
        for ending in ["", "/", "/SHA256SUMS", "/clusterd-0.3.0-linux-amd64.tar.gz"] {
            let location = locate(&format!("https://example.com/v0.3.0{ending}")).await.unwrap();
            let Location::Web(url) = location else { panic!("{ending}") };
            assert_eq!(url.as_str(), "https://example.com/v0.3.0/");
        }
    }

    #[tokio::test]
    async fn a_file_must_be_listed_and_intact() {
        let dir = tempfile::tempdir().unwrap();
        let listed = "clusterd-2-linux-amd64.tar.gz";
        let unlisted = "clusterd-1-linux-amd64.tar.gz";
        let checksums = format!("{}  {listed}\n", Checksum::of("whole".as_bytes()).unwrap());
        for (name, content) in [(CHECKSUMS_FILE, &*checksums), (listed, "cut"), (unlisted, "")] {
            std::fs::write(dir.path().join(name), content).unwrap();
        }
        let path = |name| dir.path().join(name).display().to_string();

        let error = Source::open(&path(unlisted), Trust::Unsigned).await.err().unwrap();
        assert!(error.to_string().contains("does not list it"), "{error}");
        let error = Source::open(&path(listed), Trust::HostKeys).await.err().unwrap();
        assert!(error.to_string().contains("no signature"), "{error}");

        let source = Source::open(&path(listed), Trust::Unsigned).await.unwrap();
        let archive = source.release.archive(Architecture::Amd64).unwrap();
        let error = source.read(&archive).await.unwrap_err();
        assert!(error.to_string().contains("wrong checksum"), "{error}");
    }
}
