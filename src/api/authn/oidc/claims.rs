//! Checks the claims of a token whose signature is valid, and maps them to a user.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde_json::json;

use super::expression::{ExpressionError, TokenExpression};
use crate::api::authn::AUTHENTICATED;
use crate::client::User;
use crate::object::Value;
use crate::object::well_known::user_extra::CREDENTIAL_ID;

/// How far the issuer's clock may be ahead, for the `nbf` claim.
const NOT_BEFORE_LEEWAY_SECONDS: f64 = 60.0;
/// The prefix of the cluster's own users and groups, such as `system:masters`.
const RESERVED_PREFIX: &str = "system:";

/// Which of an issuer's tokens are accepted, and how their claims become a user.
#[derive(Debug, Default)]
pub(crate) struct ClaimRules {
    /// A token must have at least one of them.
    pub(crate) audiences: Vec<String>,
    pub(crate) required_claims: Vec<(String, String)>,
    pub(crate) claim_conditions: Vec<Condition>,
    pub(crate) username: Mapping,
    pub(crate) groups: Mapping,
    pub(crate) uid: Mapping,
    pub(crate) extra: BTreeMap<String, TokenExpression>,
    pub(crate) user_conditions: Vec<Condition>,
}

/// Where an attribute of the user comes from.
#[derive(Debug, Default)]
pub(crate) enum Mapping {
    #[default]
    Unset,
    Claim {
        name: String,
        prefix: String,
    },
    Expression(TokenExpression),
}

#[derive(Debug)]
pub(crate) struct Condition {
    pub(crate) expression: TokenExpression,
    pub(crate) message: String,
}

/// Why a token's claims are refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClaimError {
    #[error("expected audience {expected:?} got {found:?}")]
    WrongAudience { expected: String, found: Vec<String> },
    #[error("token is expired")]
    Expired,
    #[error("token is not valid yet")]
    NotYetValid,
    #[error("required claim {0} not present in ID token")]
    RequiredClaimMissing(String),
    #[error("required claim {name} value does not match. Got = {found}, want = {wanted:?}")]
    RequiredClaimDiffers { name: String, found: String, wanted: String },
    #[error("username claim {0:?} is missing or not a string")]
    NoUsername(String),
    #[error("the username is empty")]
    EmptyUsername,
    #[error("uid claim {0:?} is missing or not a string")]
    NoUid(String),
    #[error("email not verified")]
    EmailNotVerified,
    #[error("groups claim {0:?} is not a string or a list of strings")]
    InvalidGroups(String),
    #[error(
        "the name {0:?} is reserved for the cluster's own users and groups; set a prefix for the \
         provider's names, and bind roles to the prefixed names"
    )]
    ReservedName(String),
    #[error(transparent)]
    Expression(#[from] ExpressionError),
}

impl ClaimRules {
    pub(crate) fn user(&self, mut claims: Value, now: Timestamp) -> Result<User, ClaimError> {
        self.check_validity(&claims, now)?;
        self.check_required_claims(&claims)?;

        convert_numbers_to_doubles(&mut claims);
        check_conditions(&self.claim_conditions, &claims)?;

        let user = User {
            name: self.map_username(&claims)?,
            uid: self.map_uid(&claims)?,
            groups: self.map_groups(&claims)?,
            extra: self.map_extra(&claims)?,
        };

        if !self.user_conditions.is_empty() {
            let User { name, uid, groups, extra } = &user;
            let input = json!({"username": name, "uid": uid, "groups": groups, "extra": extra});
            check_conditions(&self.user_conditions, &input)?;
        }

        check_no_reserved_name(&user)?;
        Ok(user)
    }

    /// Checks that a token is meant for this cluster and this time.
    pub(super) fn check_validity(&self, claims: &Value, now: Timestamp) -> Result<(), ClaimError> {
        self.check_audience(claims)?;
        check_times(claims, now)
    }

    fn check_audience(&self, claims: &Value) -> Result<(), ClaimError> {
        let found = string_or_list(&claims["aud"]).unwrap_or_default();
        if self.audiences.iter().any(|wanted| found.contains(&wanted.as_str())) {
            return Ok(());
        }

        Err(ClaimError::WrongAudience {
            expected: self.audiences.join(" or "),
            found: found.into_iter().map(str::to_owned).collect(),
        })
    }

    fn check_required_claims(&self, claims: &Value) -> Result<(), ClaimError> {
        for (name, wanted) in &self.required_claims {
            let found =
                claims.get(name).ok_or_else(|| ClaimError::RequiredClaimMissing(name.clone()))?;
            if found.as_str() != Some(wanted.as_str()) {
                return Err(ClaimError::RequiredClaimDiffers {
                    name: name.clone(),
                    found: found.to_string(),
                    wanted: wanted.clone(),
                });
            }
        }
        Ok(())
    }

    fn map_username(&self, claims: &Value) -> Result<String, ClaimError> {
        let username = match &self.username {
            Mapping::Unset => String::new(),
            Mapping::Expression(expression) => expression.string(claims)?,
            Mapping::Claim { name, prefix } => {
                let value = claims[name].as_str().filter(|value| !value.is_empty());
                let value = value.ok_or_else(|| ClaimError::NoUsername(name.clone()))?;
                if name == "email" && claims.get("email_verified").is_some_and(|it| *it != true) {
                    return Err(ClaimError::EmailNotVerified);
                }
                format!("{prefix}{value}")
            }
        };

        if username.is_empty() { Err(ClaimError::EmptyUsername) } else { Ok(username) }
    }

    fn map_uid(&self, claims: &Value) -> Result<String, ClaimError> {
        match &self.uid {
            Mapping::Unset => Ok(String::new()),
            Mapping::Expression(expression) => Ok(expression.string(claims)?),
            Mapping::Claim { name, .. } => match claims.get(name) {
                Some(Value::String(uid)) => Ok(uid.clone()),
                Some(Value::Null) => Ok(String::new()),
                _ => Err(ClaimError::NoUid(name.clone())),
            },
        }
    }

    fn map_groups(&self, claims: &Value) -> Result<Vec<String>, ClaimError> {
        match &self.groups {
            Mapping::Unset => Ok(Vec::new()),
            Mapping::Expression(expression) => Ok(expression.strings(claims)?),
            Mapping::Claim { name, prefix } => {
                let groups = string_or_list(&claims[name])
                    .ok_or_else(|| ClaimError::InvalidGroups(name.clone()))?;
                Ok(groups.iter().map(|group| format!("{prefix}{group}")).collect())
            }
        }
    }

    fn map_extra(&self, claims: &Value) -> Result<BTreeMap<String, Vec<String>>, ClaimError> {
        let mut extra = BTreeMap::new();
        if let Some(id) = claims["jti"].as_str().filter(|id| !id.is_empty()) {
            extra.insert(CREDENTIAL_ID.to_owned(), vec![format!("JTI={id}")]);
        }

        for (key, expression) in &self.extra {
            let values = expression.strings(claims)?;
            if !values.is_empty() {
                extra.insert(key.clone(), values);
            }
        }
        Ok(extra)
    }
}

/// Refuses a user to whom the provider has given one of the cluster's own names. Whoever can name a group at
/// the provider could otherwise become an administrator or a node.
fn check_no_reserved_name(user: &User) -> Result<(), ClaimError> {
    // Every user who is accepted gets this group anyway.
    let groups = user.groups.iter().filter(|group| *group != AUTHENTICATED);
    let mut names = std::iter::once(&user.name).chain(groups);

    match names.find(|name| name.starts_with(RESERVED_PREFIX)) {
        Some(name) => Err(ClaimError::ReservedName(name.clone())),
        None => Ok(()),
    }
}

fn check_times(claims: &Value, now: Timestamp) -> Result<(), ClaimError> {
    let now = now.as_second() as f64;
    if seconds(&claims["exp"]).is_none_or(|expiry| expiry < now) {
        return Err(ClaimError::Expired);
    }

    let latest_start = now + NOT_BEFORE_LEEWAY_SECONDS;
    if !claims["nbf"].is_null() && seconds(&claims["nbf"]).is_none_or(|it| it > latest_start) {
        return Err(ClaimError::NotYetValid);
    }
    Ok(())
}

/// Reads a time. Some issuers put the number in a string, which upstream accepts.
fn seconds(claim: &Value) -> Option<f64> {
    match claim {
        Value::String(text) => text.parse::<f64>().ok().filter(|number| number.is_finite()),
        _ => claim.as_f64(),
    }
}

fn check_conditions(conditions: &[Condition], input: &Value) -> Result<(), ExpressionError> {
    conditions.iter().try_for_each(|it| it.expression.require(input, &it.message))
}

/// Reads a claim that is a string or a list of strings. An absent claim is an empty list.
fn string_or_list(claim: &Value) -> Option<Vec<&str>> {
    match claim {
        Value::Null => Some(Vec::new()),
        Value::String(one) => Some(vec![one.as_str()]),
        Value::Array(items) => items.iter().map(Value::as_str).collect(),
        _ => None,
    }
}

/// Upstream's expressions see every number as a double, and CEL's arithmetic does not mix types.
fn convert_numbers_to_doubles(value: &mut Value) {
    match value {
        Value::Number(number) => *value = number.as_f64().into(),
        Value::Array(items) => items.iter_mut().for_each(convert_numbers_to_doubles),
        Value::Object(fields) => fields.values_mut().for_each(convert_numbers_to_doubles),
        _ => {}
    }
}
