//! Compiles admission CEL expressions with their variables and expected result types.

use std::sync::LazyLock;

use crate::api::admission::list_at_path;
use crate::object::cel::{self, AUTHORIZER, Env, Expression, RESOURCE_CHECK, Type, Variables};
use crate::object::{Value, meta};

/// The indexes of `request` and `namespaceObject` among the CEL variables that [`Compiler::check`]
/// declares.
const REQUEST: usize = 3;
const NAMESPACE: usize = 4;

/// The purpose of an expression, which determines its result type.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum ExpressionPurpose {
    Variable,
    /// A validation or a match condition.
    Condition,
    Message,
    AuditValue,
    JsonPatch,
    ApplyConfiguration,
}

/// A compiled CEL expression of a stored policy or webhook, or its compile error.
pub(super) struct CompiledExpression {
    pub source: String,
    pub role: ExpressionPurpose,
    pub compiled: Result<Expression, String>,
}

/// The CEL type-checking environment of one policy, or of one list of `matchConditions`.
pub(crate) struct Compiler {
    object: Type,
    params: Option<Type>,
    pub(super) variables: Variables,
    /// Whether any expression compiled so far reads the CEL variable `request`.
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
    pub(super) fn for_policy(spec: &Value, object: Type, params: Type) -> Self {
        let params = spec["paramKind"].is_object().then_some(params);
        let mut compiler = Self { object, params, ..Self::new(false) };
        for variable in list_at_path(spec, &["variables"]) {
            compiler.declare_variable(
                meta::text(variable, &["name"]),
                meta::text(variable, &["expression"]),
            );
        }
        compiler
    }

    /// Declares a policy variable as `variables.NAME`. Returns its compile error, if any.
    pub(crate) fn declare_variable(&mut self, name: &str, source: &str) -> Option<String> {
        let compiled = self.compile(source, ExpressionPurpose::Variable);
        let error = compiled.as_ref().err().cloned();
        self.variables.insert(name.to_owned(), compiled);
        error
    }

    /// Parses and type-checks an expression without checking its result type.
    pub(super) fn parse_and_type_check(
        &self,
        source: &str,
        role: ExpressionPurpose,
    ) -> Result<Expression, String> {
        let authorizer = |name| (role != ExpressionPurpose::Message).then_some(Type::Opaque(name));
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
        let patch_types =
            matches!(role, ExpressionPurpose::JsonPatch | ExpressionPurpose::ApplyConfiguration);
        let env = Env { globals: &globals, variables, patch_types };
        Expression::compile(source, env, &mut cel::administrator_budget())
            .map_err(|error| error.to_string())
    }

    pub(crate) fn compile(
        &mut self,
        source: &str,
        role: ExpressionPurpose,
    ) -> Result<Expression, String> {
        let expression = self
            .parse_and_type_check(source, role)
            .map_err(|issues| format!("compilation failed: {issues}"))?;
        self.uses_request |= expression.reads_global_variable(REQUEST);
        self.uses_namespace |= expression.reads_global_variable(NAMESPACE);

        let found = expression.result_type();
        let wanted = match role {
            ExpressionPurpose::Variable => return Ok(expression),
            ExpressionPurpose::AuditValue
                if found.is_same_type(&Type::STRING) || found.is_same_type(&Type::Null) =>
            {
                return Ok(expression);
            }
            ExpressionPurpose::AuditValue => {
                return Err(format!("must evaluate to one of [string null_type] but got {found}"));
            }
            ExpressionPurpose::Condition => Type::Bool,
            ExpressionPurpose::Message => Type::STRING,
            ExpressionPurpose::JsonPatch => Type::object("JSONPatch", Vec::new()).list(),
            ExpressionPurpose::ApplyConfiguration => Type::object("Object", Vec::new()),
        };

        if !found.is_same_type(&wanted) {
            return Err(format!("must evaluate to {wanted} but got {found}"));
        }
        Ok(expression)
    }

    pub(super) fn compile_or_keep_error(
        &mut self,
        source: &str,
        role: ExpressionPurpose,
    ) -> CompiledExpression {
        CompiledExpression { source: source.to_owned(), role, compiled: self.compile(source, role) }
    }
}

/// Builds a CEL object type from a list of string fields and a list of fields of other types.
fn cel_object_type(name: &str, strings: &str, others: &[(&str, Type)]) -> Type {
    let strings = strings.split_whitespace().map(|field| (field, Type::STRING));
    Type::object(&format!("kubernetes.{name}"), strings.chain(others.iter().cloned()).collect())
}

static REQUEST_TYPE: LazyLock<Type> = LazyLock::new(|| {
    let kind = cel_object_type("GroupVersionKind", "group version kind", &[]);
    let resource = cel_object_type("GroupVersionResource", "group version resource", &[]);
    let user =
        [("groups", Type::STRING.list()), ("extra", Type::map(Type::STRING, Type::STRING.list()))];

    let others = [
        ("kind", kind.clone()),
        ("requestKind", kind),
        ("resource", resource.clone()),
        ("requestResource", resource),
        ("userInfo", cel_object_type("UserInfo", "username uid", &user)),
        ("dryRun", Type::Bool),
        ("options", Type::DYN),
    ];
    cel_object_type(
        "AdmissionRequest",
        "subResource requestSubResource name namespace operation",
        &others,
    )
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
    let conditions =
        cel_object_type("NamespaceCondition", "status type message reason", &time).list();
    let parts = [
        ("metadata", cel_object_type("NamespaceMetadata", names, &metadata)),
        ("spec", cel_object_type("NamespaceSpec", "", &[("finalizers", Type::STRING.list())])),
        ("status", cel_object_type("NamespaceStatus", "phase", &[("conditions", conditions)])),
    ];
    cel_object_type("Namespace", "", &parts)
});
