//! Auto-applied manifests, the audit log and OIDC.
