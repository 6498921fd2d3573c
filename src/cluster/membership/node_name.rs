//! The name under which a data directory was last used, which outlasts a change of the host name.
//!
//! It is read from files that every release writes. One that is unreadable counts as missing here, and is
//! reported by the code that needs it.

use std::path::Path;

use super::addresses::AddressBook;
use super::agent::{self, identity::CertificateInfo};
use crate::api::masters::files::MEMBER;
use crate::certificates::Leaf;
use crate::certificates::member::parse_id;

pub(crate) fn of_agent(data_dir: &Path) -> Option<String> {
    in_certificate(&data_dir.join(agent::DIRECTORY).join("node.crt"))
}

/// Returns the name under which a master last used `data_dir`. The member record comes first, because a
/// certificate is also issued for a name that the cluster then refuses. After a restore or a recovery, only
/// the certificate is left.
pub(crate) fn of_master(data_dir: &Path) -> Option<String> {
    let certificate = data_dir.join("pki").join(Leaf::Node.stem()).with_extension("crt");
    in_member_record(data_dir).or_else(|| in_certificate(&certificate))
}

fn in_member_record(data_dir: &Path) -> Option<String> {
    let id = parse_id(std::fs::read_to_string(data_dir.join(MEMBER)).ok()?.trim())?;
    let records = AddressBook::open(data_dir).ok()?.watch();
    let name = records.borrow().get(&id)?.name.clone();
    Some(name).filter(|name| !name.is_empty())
}

fn in_certificate(path: &Path) -> Option<String> {
    let pem = std::fs::read_to_string(path).ok()?;
    CertificateInfo::from_certificate_pem(&pem)?.node_name().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::masters::files::member_id;
    use crate::api::masters::records::MemberRecord;
    use crate::certificates::tests::temporary_pki;

    #[test]
    fn a_master_has_the_name_of_its_record_or_else_of_its_certificate() {
        let (dir, _clock, _pki) = temporary_pki();
        assert_eq!(of_master(dir.path()).as_deref(), Some("node"));
        assert_eq!(of_agent(dir.path()), None);

        let id = member_id(dir.path()).unwrap();
        let record = MemberRecord { name: "accepted".to_owned(), ..MemberRecord::default() };
        AddressBook::open(dir.path()).unwrap().update([(id, record)].into());
        assert_eq!(of_master(dir.path()).as_deref(), Some("accepted"));
    }
}
