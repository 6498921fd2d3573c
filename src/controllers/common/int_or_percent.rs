//! Numbers that users may give as a part of a whole, as in "25%".
//!
//! Why one place: rollouts and disruption budgets must round alike.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// A number, or a part of `total`; what is no such thing counts as 0 (validation keeps it out).
pub fn scaled(value: Option<&IntOrString>, total: i32, round_up: bool) -> i32 {
    match value {
        Some(IntOrString::Int(number)) => *number,
        Some(IntOrString::String(text)) => {
            let percent = text.strip_suffix('%').and_then(|number| number.parse::<i64>().ok());
            let hundredfold = percent.unwrap_or(0).saturating_mul(i64::from(total));
            let up = i64::from(round_up && hundredfold % 100 != 0);
            i32::try_from(hundredfold / 100 + up).unwrap_or(i32::MAX)
        }
        None => 0,
    }
}
