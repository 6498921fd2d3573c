//! Compiles admission CEL expressions with their variables and expected result types.

use std::sync::LazyLock;

use crate::api::admission::list;
use crate::object::cel::{AUTHORIZER, Env, Expression, RESOURCE_CHECK, Type, Variables};
use crate::object::{Value, meta};

/// The indexes of `request` and `namespaceObject` among the CEL variables that [`Compiler::check`]
/// declares.
const REQUEST: usize = 3;
const NAMESPACE: usize = 4;

/// The purpose of an expression, which determines its result type.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Role {
    Variable,
    /// A validation or a match condition.
    Condition,
    Message,
    AuditValue,
    JsonPatch,
    ApplyConfiguration,
}

/// A compiled CEL expression of a stored policy or webhook, or its compile error.
pub(super) struct Program {
    pub source: String,
    pub role: Role,
    pub compiled: Result<Expression, String>,
}

/// The CEL type-checking environment of one policy, or of one list of `matchConditions`.
pub(crate) struct Compiler {
    object: Type,
    params: Option<Type>,
    pub(super) variables: Variables,
    /// Whether an expression compiled so far reads `request`.
    pub(super) uses_request: bool,
    pub(super) uses_namespace: bool,
}

impl Compiler {
    pub(crate) fn new(has_params: bool) -> Self {
        Self {
            object: Type::DYN,
            params: has_params.then_some(Type::DYN),
            variables: Variables::new(),
            uses_request: false,
            uses_namespace: false,
        }
    }

    /// Creates a compiler with the policy's `spec.variables` declared. A variable that does not compile
    /// causes an error only when an expression reads it.
    pub(super) fn of_policy(spec: &Value, object: Type, params: Type) -> Self {
        let params = spec["paramKind"].is_object().then_some(params);
        let mut compiler = Self { object, params, ..Self::new(false) };
        for variable in list(spec, &["variables"]) {
            compiler
                .declare(meta::text(variable, &["name"]), meta::text(variable, &["expression"]));
        }
        compiler
    }

    /// Declares `variables.NAME`. Returns its compile error, if any.
    pub(crate) fn declare(&mut self, name: &str, source: &str) -> Option<String> {
        let compiled = self.compile(source, Role::Variable);
        let error = compiled.as_ref().err().cloned();
        self.variables.insert(name.to_owned(), compiled);
        error
    }

    /// Parses and type-checks an expression without checking its result type.
    pub(super) fn check(&self, source: &str, role: Role) -> Result<Expression, String> {
        let authorizer = |name| (role != Role::Message).then_some(Type::Opaque(name));
        let globals = [
            ("object", Some(self.object.clone())),
            ("oldObject", Some(self.object.clone())),
            ("params", self.params.clone()),
            ("request", Some(REQUEST_TYPE.clone())),
            ("namespaceObject", Some(NAMESPACE_TYPE.clone())),
            ("authorizer", authorizer(AUTHORIZER)),
            ("authorizer.requestResource", authorizer(RESOURCE_CHECK)),
        ];
        let variables = Some(&self.variables).filter(|variables| !variables.is_empty());
        let patch_types = matches!(role, Role::JsonPatch | Role::ApplyConfiguration);
        Expression::compile(source, Env { globals: &globals, variables, patch_types })
    }

    pub(crate) fn compile(&mut self, source: &str, role: Role) -> Result<Expression, String> {
        let expression =
            self.check(source, role).map_err(|issues| format!("compilation failed: {issues}"))?;
        self.uses_request |= expression.uses(REQUEST);
        self.uses_namespace |= expression.uses(NAMESPACE);
        let found = expression.result_type();
        let wanted = match role {
            Role::Variable => return Ok(expression),
            Role::AuditValue if found.is(&Type::STRING) || found.is(&Type::Null) => {
                return Ok(expression);
            }
            Role::AuditValue => {
                return Err(format!("must evaluate to one of [string null_type] but got {found}"));
            }
            Role::Condition => Type::Bool,
            Role::Message => Type::STRING,
            Role::JsonPatch => Type::object("JSONPatch", Vec::new()).list(),
            Role::ApplyConfiguration => Type::object("Object", Vec::new()),
        };
        if !found.is(&wanted) {
            return Err(format!("must evaluate to {wanted} but got {found}"));
        }
        Ok(expression)
    }

    pub(super) fn program(&mut self, source: &str, role: Role) -> Program {
        Program { source: source.to_owned(), role, compiled: self.compile(source, role) }
    }
}

/// An object type with the string fields `strings` and the fields `others`.
fn object(name: &str, strings: &str, others: &[(&str, Type)]) -> Type {
    let strings = strings.split_whitespace().map(|field| (field, Type::STRING));
    Type::object(&format!("kubernetes.{name}"), strings.chain(others.iter().cloned()).collect())
}

static REQUEST_TYPE: LazyLock<Type> = LazyLock::new(|| {
    let kind = object("GroupVersionKind", "group version kind", &[]);
    let resource = object("GroupVersionResource", "group version resource", &[]);
    let user =
        [("groups", Type::STRING.list()), ("extra", Type::map(Type::STRING, Type::STRING.list()))];
    let others = [
        ("kind", kind.clone()),
        ("requestKind", kind),
        ("resource", resource.clone()),
        ("requestResource", resource),
        ("userInfo", object("UserInfo", "username uid", &user)),
        ("dryRun", Type::Bool),
        ("options", Type::DYN),
    ];
    object("AdmissionRequest", "subResource requestSubResource name namespace operation", &others)
});

static NAMESPACE_TYPE: LazyLock<Type> = LazyLock::new(|| {
    let metadata = [
        ("labels", Type::map(Type::STRING, Type::STRING)),
        ("annotations", Type::map(Type::STRING, Type::STRING)),
        ("creationTimestamp", Type::TIMESTAMP),
        ("deletionTimestamp", Type::TIMESTAMP),
        ("deletionGracePeriodSeconds", Type::Int),
        ("generation", Type::Int),
        ("finalizers", Type::STRING.list()),
    ];
    let names = "name generateName namespace UID resourceVersion";
    let time = [("lastTransitionTime", Type::TIMESTAMP)];
    let conditions = object("NamespaceCondition", "status type message reason", &time).list();
    let parts = [
        ("metadata", object("NamespaceMetadata", names, &metadata)),
        ("spec", object("NamespaceSpec", "", &[("finalizers", Type::STRING.list())])),
        ("status", object("NamespaceStatus", "phase", &[("conditions", conditions)])),
    ];
    object("Namespace", "", &parts)
});
