//! Resolves `IntOrString` values such as "25%", so that rollouts and disruption budgets round the same
//! way.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// Returns the integer, or the percentage of `total`. Invalid values, which validation rejects, count as
/// 0.
pub fn resolve_against_total(value: Option<&IntOrString>, total: i32, round_up: bool) -> i32 {
    match value {
        Some(IntOrString::Int(number)) => *number,
        Some(IntOrString::String(text)) => {
            let percent = text.strip_suffix('%').and_then(|number| number.parse::<i64>().ok());
            let hundredths = percent.unwrap_or(0).saturating_mul(i64::from(total));
            let up = i64::from(round_up && hundredths % 100 != 0);
            i32::try_from(hundredths / 100 + up).unwrap_or(i32::MAX)
        }
        None => 0,
    }
}
