//! Evaluates admission expressions on a request.

use std::cell::OnceCell;

use super::access;
use super::compile::{CompiledExpression, Compiler};
use crate::api::admission::Request;
use crate::api::admission::chain::AdmissionContext;
use crate::api::admission::matching::MatchedResource;
use crate::api::admission::review::{self, VersionedObjects};
use crate::api::offload;
use crate::object::Value;
use crate::object::cel::{
    AuthorizationAttributes, AuthorizationDecision, EvalError, Evaluator, Val, Variables,
};

static NULL: Value = Value::Null;

/// The values of the CEL variables, such as `object`, `oldObject` and `params`.
pub(super) struct CelInput<'a> {
    pub cx: &'a AdmissionContext<'a>,
    pub request: &'a Request,
    pub at: &'a MatchedResource,
    pub objects: &'a VersionedObjects<'a>,
    pub param: Option<&'a Value>,
    pub namespace: Option<&'a Value>,
}

/// What evaluation needs from the CEL compiler: the policy's variables, and whether `request` is read.
#[derive(Clone, Copy)]
pub(super) struct CelDeclarations<'a> {
    pub variables: Option<&'a Variables>,
    pub uses_request: bool,
}

impl Compiler {
    pub(super) fn cel_declarations(&self) -> CelDeclarations<'_> {
        CelDeclarations { variables: Some(&self.variables), uses_request: self.uses_request }
    }
}

impl CelInput<'_> {
    /// Runs a closure that evaluates CEL expressions. The closure must have no side effects.
    ///
    /// Authorizers are asynchronous and the CEL interpreter is not. When an expression makes a new
    /// `authorizer` check, the decision is awaited and the closure is run again. Each check counts
    /// against the CEL cost budget, which keeps the number of reruns small.
    pub(super) async fn evaluate<S, T>(
        &self,
        scope: CelDeclarations<'_>,
        budget: u64,
        subject: &S,
        run: for<'e> fn(&'e S, &mut Evaluator<'e>) -> T,
    ) -> T {
        let request =
            scope.uses_request.then(|| review::admission_request(self.cx, self.request, self.at));
        let mut decided: Vec<(AuthorizationAttributes, AuthorizationDecision)> = Vec::new();

        loop {
            let (result, undecided, work) = {
                let undecided = OnceCell::new();
                let authorize = |access: AuthorizationAttributes| {
                    if let Some((_, verdict)) = decided.iter().find(|(known, _)| *known == access) {
                        return verdict.clone();
                    }
                    undecided.get_or_init(|| access);
                    AuthorizationDecision::default()
                };

                let mut evaluator = Evaluator::new(self.global_variables(request.as_ref()), budget);
                evaluator.variables = scope.variables;
                evaluator.authorize = Some(&authorize);
                let result = run(subject, &mut evaluator);
                (result, undecided.get().cloned(), evaluator.bytes_processed())
            };

            // After one expensive evaluation, this request's remaining evaluations run off the async
            // worker threads.
            offload::offload_if_large(work / 16).await;

            let Some(undecided) = undecided else { return result };
            let verdict =
                access::authorize_access(self.cx, &self.request.attributes.user, &undecided).await;
            decided.push((undecided, verdict));
        }
    }

    /// Returns the values of the top-level CEL variables, in the order in which the compiler declares
    /// them.
    fn global_variables<'e>(&'e self, request: Option<&'e Value>) -> Vec<Val<'e>> {
        let own = AuthorizationAttributes {
            group: self.at.gvr.group.clone(),
            resource: self.at.gvr.resource.clone(),
            subresource: self.request.attributes.subresource.clone(),
            namespace: self.request.attributes.namespace.clone(),
            name: self.request.name.clone(),
            ..AuthorizationAttributes::default()
        };

        let json = [
            Some(&*self.objects.object),
            Some(&*self.objects.old),
            self.param,
            request,
            self.namespace,
        ];
        let json = json.into_iter().map(|value| Val::from_untyped_json(value.unwrap_or(&NULL)));
        json.chain(
            [AuthorizationAttributes::default(), own].map(|access| Val::Access(access.into())),
        )
        .collect()
    }
}

impl CompiledExpression {
    /// Evaluates one expression. Every error except [`EvalError::Budget`] quotes the expression.
    pub(super) fn run<'e>(&'e self, evaluator: &mut Evaluator<'e>) -> Result<Val<'e>, EvalError> {
        let cause = match self.compiled.as_ref().map(|expression| evaluator.run(expression)) {
            Ok(result @ (Ok(_) | Err(EvalError::Budget))) => return result,
            Ok(Err(error)) => format!("expression '{}' resulted in error: {error}", self.source),
            Err(error) => format!("compilation error: {error}"),
        };
        Err(EvalError::Failed(cause))
    }
}
