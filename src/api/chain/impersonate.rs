//! User impersonation (`kubectl --as`).
//!
//! This runs before authorization, and every later step sees only the impersonated user, as in upstream's
//! `endpoints/filters/impersonation`. The verb `impersonate` allows an identity for every request. The verbs
//! of [`super::constrained`] allow it for some requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::{HeaderMap, HeaderValue};

use super::constrained::{Account, GROUP, Mode, require};
use super::identity::{ANONYMOUS, AUTHENTICATED, UNAUTHENTICATED, add_group};
use crate::api::authorize::authorize;
use crate::api::authz::Authorizer;
use crate::api::context::Attributes;
use crate::api::router::percent_decode;
use crate::api::state::Api;
use crate::client::User;
use crate::object::Gvr;
use crate::object::status::{Result, Status};

/// The impersonation header names. `EXTRA` is the prefix of the `Impersonate-Extra-*` headers.
const USER: &str = "impersonate-user";
const UID: &str = "impersonate-uid";
const GROUPS: &str = "impersonate-group";
const EXTRA: &str = "impersonate-extra-";

/// A user whom the sender of a request may impersonate for that request.
#[derive(Debug)]
pub(super) struct Impersonated {
    pub(super) user: User,
    /// The verb of the constrained mode that allowed it, such as `impersonate:user-info`.
    pub(super) constraint: Option<String>,
}

/// Authorizes the requested impersonation by the verb `impersonate` alone, and returns the impersonated user.
/// Without impersonation headers, returns the authenticated user.
pub async fn impersonate(api: &Api, user: User, headers: &HeaderMap) -> Result<User> {
    let Some(wanted) = requested_user(headers)? else { return Ok(user) };
    unconstrained(&api.authorizers, &Arc::new(user), wanted).await
}

async fn unconstrained(
    authorizers: &[Arc<dyn Authorizer>],
    requester: &Arc<User>,
    mut wanted: User,
) -> Result<User> {
    for permission in required_permissions(requester, &wanted) {
        require(authorizers, &permission).await?;
    }
    add_implied_groups(&mut wanted);
    Ok(wanted)
}

/// Authorizes the user of `request` to send it as `wanted`: in a constrained mode, or else by the verb
/// `impersonate`. As upstream, a refusal names the permission that the first attempt lacked.
pub(super) async fn for_request(
    authorizers: &[Arc<dyn Authorizer>],
    request: &Attributes,
    wanted: User,
) -> Result<Impersonated> {
    let mut first_refusal = None;
    for mode in Mode::candidates(&request.user, &wanted) {
        if let Err(refusal) = mode.authorize(authorizers, request, &wanted).await {
            first_refusal.get_or_insert(refusal);
            continue;
        }

        let mut user = wanted.clone();
        user.groups.extend(mode.implied_group().map(str::to_owned));
        add_implied_groups(&mut user);
        return Ok(Impersonated { user, constraint: Some(mode.verb()) });
    }

    let user = unconstrained(authorizers, &request.user, wanted).await;
    let user = user.map_err(|refusal| first_refusal.unwrap_or(refusal))?;
    Ok(Impersonated { user, constraint: None })
}

/// Returns the impersonated user of a session, as long as its `creator` may impersonate them.
pub(super) async fn continue_session(api: &Api, creator: User, user: User) -> Result<User> {
    let mut implied = User { name: user.name.clone(), ..User::default() };
    add_implied_groups(&mut implied);
    let mut requested = user.clone();
    let has_only_implied_groups = user.groups == implied.groups;
    requested.groups.retain(|group| !has_only_implied_groups && group != AUTHENTICATED);
    for permission in required_permissions(&Arc::new(creator), &requested) {
        authorize(api, &permission).await.map_err(|_| Status::unauthorized())?;
    }
    Ok(user)
}

/// Parses the impersonation headers. Even an empty one counts as a request to impersonate: ignoring it
/// would run the request with the sender's own permissions.
pub(super) fn requested_user(headers: &HeaderMap) -> Result<Option<User>> {
    let is_impersonation =
        |name: &str| [USER, UID, GROUPS].contains(&name) || name.starts_with(EXTRA);
    if !headers.keys().any(|name| is_impersonation(name.as_str())) {
        return Ok(None);
    }

    let first = |name: &str| headers.get(name).map_or_else(|| Ok(String::new()), header_to_string);
    let mut extra: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, value) in headers {
        if let Some(key) = name.as_str().strip_prefix(EXTRA) {
            extra.entry(percent_decode(key, false)).or_default().push(header_to_string(value)?);
        }
    }

    let groups =
        headers.get_all(GROUPS).into_iter().map(header_to_string).collect::<Result<_>>()?;
    let user = User { name: first(USER)?, uid: first(UID)?, groups, extra };
    if user.name.is_empty() {
        let text = "requested impersonation without impersonating a user";
        return Err(Status::bad_request(text));
    }

    Ok(Some(user))
}

fn header_to_string(value: &HeaderValue) -> Result<String> {
    let text = std::str::from_utf8(value.as_bytes()).map(str::to_owned);
    text.map_err(|_| Status::bad_request("an Impersonate- header is not valid UTF-8"))
}

/// Returns the permissions that `requester` needs to impersonate `wanted`.
fn required_permissions(requester: &Arc<User>, wanted: &User) -> Vec<Attributes> {
    let permission = |group: &str, resource: &str, subresource: &str, name: &str| Attributes {
        user: requester.clone(),
        verb: "impersonate".to_owned(),
        gvr: Some(Gvr::new(group, "v1", resource)),
        subresource: subresource.to_owned(),
        namespace: String::new(),
        name: name.to_owned(),
        path: String::new(),
        field_selector: String::new(),
        label_selector: String::new(),
    };

    let mut all = vec![match Account::of(&wanted.name) {
        Some(Account { namespace, name }) => Attributes {
            namespace: namespace.to_owned(),
            ..permission("", "serviceaccounts", "", name)
        },
        None => permission("", "users", "", &wanted.name),
    }];

    if !wanted.uid.is_empty() {
        all.push(permission(GROUP, "uids", "", &wanted.uid));
    }
    all.extend(wanted.groups.iter().map(|group| permission("", "groups", "", group)));
    for (key, values) in &wanted.extra {
        all.extend(values.iter().map(|value| permission(GROUP, "userextras", key, value)));
    }
    all
}

/// Adds the groups that are implied by the user name.
fn add_implied_groups(user: &mut User) {
    if user.groups.is_empty()
        && let Some(Account { namespace, .. }) = Account::of(&user.name)
    {
        user.groups.push("system:serviceaccounts".to_owned());
        user.groups.push(format!("system:serviceaccounts:{namespace}"));
    }
    if user.name == ANONYMOUS {
        add_group(user, UNAUTHENTICATED);
    } else if !user.groups.iter().any(|group| group == UNAUTHENTICATED) {
        add_group(user, AUTHENTICATED);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::authz::Decision;
    use crate::api::authz::rbac::rule::Rule;
    use crate::api::authz::tests::{resource, user};
    use crate::object::well_known::user_extra::NODE_NAME;

    const ROBOT: &str = "system:serviceaccount:ns:robot";
    const NODE: &str = "system:node:attic";

    #[test]
    fn each_part_of_the_identity_is_authorized() {
        let mut headers = HeaderMap::new();
        headers.insert("impersonate-user", "system:serviceaccount:ns:sa".parse().unwrap());
        headers.append("impersonate-group", "g1".parse().unwrap());
        headers.append("impersonate-group", "g2".parse().unwrap());
        headers.append("impersonate-extra-a%2Fb", "x".parse().unwrap());
        let user = requested_user(&headers).unwrap().unwrap();
        let requester = Arc::new(User::default());
        let texts: Vec<String> = required_permissions(&requester, &user)
            .into_iter()
            .map(|one| {
                let gvr = one.gvr.unwrap();
                format!("{}/{}/{}/{}", one.namespace, gvr.resource, one.subresource, one.name)
            })
            .collect();
        let want = ["ns/serviceaccounts//sa", "/groups//g1", "/groups//g2", "/userextras/a/b/x"];
        assert_eq!(texts, want);
    }

    #[test]
    fn a_service_account_has_its_groups() {
        let mut user = User { name: "system:serviceaccount:a:b".to_owned(), ..User::default() };
        add_implied_groups(&mut user);
        let want = ["system:serviceaccounts", "system:serviceaccounts:a", AUTHENTICATED];
        assert_eq!(user.groups, want);
    }

    #[test]
    fn groups_without_a_user_are_refused() {
        let mut headers = HeaderMap::new();
        headers.insert("impersonate-group", "g".parse().unwrap());
        assert_eq!(requested_user(&headers).unwrap_err().code, 400);
        assert_eq!(requested_user(&HeaderMap::new()).unwrap(), None);
    }

    #[test]
    fn empty_or_invalid_headers_are_rejected() {
        let with = |name: &'static str, value: &[u8]| {
            let mut headers = HeaderMap::new();
            headers.insert(name, HeaderValue::from_bytes(value).unwrap());
            requested_user(&headers)
        };
        let user = with(USER, "jürgen".as_bytes()).unwrap().unwrap();
        assert_eq!(user.name, "jürgen");
        let (latin, empty) = (&b"j\xfcrgen"[..], &b""[..]);
        for (name, value) in [(USER, latin), (GROUPS, latin), (USER, empty), (UID, empty)] {
            assert_eq!(with(name, value).unwrap_err().code, 400, "{name}: {value:?}");
        }
    }

    /// Allows what its rules allow. Each is written as `VERB GROUP RESOURCE [NAME...]`.
    struct Rules(Vec<Rule>);

    #[async_trait::async_trait]
    impl Authorizer for Rules {
        async fn authorize(&self, attributes: &Attributes) -> Decision {
            match self.0.iter().any(|rule| rule.allows(attributes)) {
                true => Decision::Allow(String::new()),
                false => Decision::NoOpinion(String::new()),
            }
        }
    }

    fn rule(line: &str) -> Rule {
        let words = Vec::from_iter(line.split(' ').map(str::to_owned));
        Rule {
            verbs: vec![words[0].clone()],
            api_groups: vec![words[1].replace("core", "").replace("authn", GROUP)],
            resources: vec![words[2].clone()],
            resource_names: words[3..].to_vec(),
            ..Rule::default()
        }
    }

    /// Lets `requester`, who has the permissions in `rules`, list pods as `wanted`.
    async fn list_pods(requester: &User, rules: &[&str], wanted: &User) -> Result<Impersonated> {
        let rules = Rules(rules.iter().copied().map(rule).collect());
        let request = Attributes {
            user: Arc::new(requester.clone()),
            ..resource("list", "", "pods", "", "ns", "")
        };
        for_request(&[Arc::new(rules) as Arc<dyn Authorizer>], &request, wanted.clone()).await
    }

    fn with_extra(mut user: User, key: &str, values: &[&str]) -> User {
        user.extra.insert(key.to_owned(), values.iter().map(|value| (*value).to_owned()).collect());
        user
    }

    #[tokio::test]
    async fn each_mode_needs_both_of_its_own_permissions() {
        let requester = with_extra(user(ROBOT, &[]), NODE_NAME, &["attic"]);
        let modes = [
            ("user-info", "ada", "users ada", ""),
            (
                "serviceaccount",
                ROBOT,
                "serviceaccounts robot",
                "system:serviceaccounts system:serviceaccounts:ns ",
            ),
            ("arbitrary-node", NODE, "nodes attic", "system:nodes "),
            ("associated-node", NODE, "nodes", "system:nodes "),
        ];

        for (mode, name, target, groups) in modes {
            let wanted = user(name, &[]);
            let identity = format!("impersonate:{mode} authn {target}");
            let action = format!("impersonate-on:{mode}:list core pods");

            let allowed = list_pods(&requester, &[&identity, &action], &wanted).await.unwrap();
            assert_eq!(allowed.user.name, name);
            assert_eq!(allowed.user.groups.join(" "), format!("{groups}{AUTHENTICATED}"));
            assert_eq!(allowed.constraint, Some(format!("impersonate:{mode}")));

            let other_modes = modes.iter().filter(|other| other.0 != mode);
            let mut others = Vec::from_iter(
                other_modes.map(|other| format!("impersonate-on:{}:list * *", other.0)),
            );
            others.extend([action.replace("list", "get"), action.replace("pods", "secrets")]);
            for other in &others {
                let refusal =
                    list_pods(&requester, &[&identity, other], &wanted).await.unwrap_err();
                assert_eq!(refusal.code, 403, "{mode}: {other}");
            }

            let resource = target.split(' ').next().unwrap();
            let other_name = format!("impersonate:{mode} authn {resource} other");
            for other in [other_name, identity.replace("authn", "core")] {
                let refusal = list_pods(&requester, &[&other, &action], &wanted).await.unwrap_err();
                assert_eq!(refusal.code, 403, "{mode}: {other}");
            }
        }
    }

    #[tokio::test]
    async fn only_a_service_account_on_the_node_is_associated_with_it() {
        let action = "impersonate-on:associated-node:list core pods";
        let rules = ["impersonate:associated-node authn nodes", action];
        let node = user(NODE, &[]);

        for requester in [
            user(ROBOT, &[]),
            with_extra(user(ROBOT, &[]), NODE_NAME, &["shed"]),
            with_extra(user(ROBOT, &[]), NODE_NAME, &["attic", "shed"]),
            with_extra(user("ada", &[]), NODE_NAME, &["attic"]),
        ] {
            assert!(list_pods(&requester, &rules, &node).await.is_err(), "{requester:?}");
        }

        let on_node = with_extra(user(ROBOT, &[]), NODE_NAME, &["attic"]);
        assert!(list_pods(&on_node, &rules, &node).await.is_ok());
        let named = ["impersonate:associated-node authn nodes attic", action];
        assert!(list_pods(&on_node, &named, &node).await.is_err());
    }

    #[tokio::test]
    async fn no_constrained_permission_allows_some_identities() {
        let requester = with_extra(user(ROBOT, &[]), NODE_NAME, &["attic"]);
        let rules = ["* authn *", "* core pods"];
        assert!(list_pods(&requester, &rules, &user("ada", &["a"])).await.is_ok());

        for wanted in [
            user("ada", &["system:masters"]),
            user("ada", &["a", "b", "c", "system:masters"]),
            user("ada", &[""]),
            user(NODE, &["system:nodes"]),
            user(ROBOT, &["a"]),
            User { uid: "7".to_owned(), ..user(ROBOT, &[]) },
            with_extra(user(NODE, &[]), "example.com/a", &["b"]),
            with_extra(user("ada", &[]), "scopes", &["b"]),
            with_extra(user("ada", &[]), "example.com/A", &["b"]),
            with_extra(user("ada", &[]), "example.com/a", &[""]),
        ] {
            assert!(list_pods(&requester, &rules, &wanted).await.is_err(), "{wanted:?}");

            let allowed = list_pods(&requester, &["impersonate * *"], &wanted).await.unwrap();
            assert_eq!(allowed.constraint, None);
        }

        let any_user = ["impersonate:user-info * *", "impersonate-on:user-info:list * *"];
        for name in [NODE, ROBOT] {
            assert!(list_pods(&requester, &any_user, &user(name, &[])).await.is_err(), "{name}");
        }
    }

    #[tokio::test]
    async fn every_part_of_a_constrained_identity_needs_a_permission() {
        let requester = user(ROBOT, &[]);
        let ada = User { uid: "7".to_owned(), ..user("ada", &["a", "b"]) };
        let ada = with_extra(ada, "example.com/scopes", &["read"]);
        let rules = [
            "impersonate-on:user-info:list core pods",
            "impersonate:user-info authn users ada",
            "impersonate:user-info authn uids 7",
            "impersonate:user-info authn groups a",
            "impersonate:user-info authn groups b",
            "impersonate:user-info authn userextras/example.com/scopes read",
        ];
        assert!(list_pods(&requester, &rules, &ada).await.is_ok());

        for missing in rules {
            let rest = Vec::from_iter(rules.into_iter().filter(|rule| *rule != missing));
            assert!(list_pods(&requester, &rest, &ada).await.is_err(), "{missing}");
        }

        // The name `*` is an ordinary name in a role, except for four or more groups.
        let wildcard = [rules[0], rules[1], "impersonate:user-info authn groups *"];
        assert!(list_pods(&requester, &wildcard, &user("ada", &["a", "b", "c"])).await.is_err());
        assert!(
            list_pods(&requester, &wildcard, &user("ada", &["a", "b", "c", "d"])).await.is_ok()
        );
    }

    #[tokio::test]
    async fn a_malformed_service_account_name_is_an_ordinary_user() {
        let requester = user("ada", &[]);
        for name in ["system:serviceaccount:ns:a:b", "system:serviceaccount::a"] {
            let wanted = user(name, &[]);
            let of_accounts = ["impersonate core serviceaccounts"];
            assert!(list_pods(&requester, &of_accounts, &wanted).await.is_err(), "{name}");

            let allowed =
                list_pods(&requester, &["impersonate core users"], &wanted).await.unwrap();
            assert_eq!(allowed.user.groups, [AUTHENTICATED]);
        }
    }
}
