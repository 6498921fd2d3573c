//! CEL functions for semantic versions.

use semver::Version;

use super::{
    Function, FunctionCostModel, Result, UNIT, Val, define_strict_function, evaluation_error,
    no_such_overload_error,
};

pub(super) const FUNCTIONS: &[Function] = &[
    define_strict_function(
        "semver",
        "string > Semver; string bool > Semver",
        FunctionCostModel::Scan,
        |a, _| {
            let version = Version::parse(&version_text(a)?)
                .map_err(|error| evaluation_error(error.to_string()))?;
            Ok(Val::Semver(version.into()))
        },
    ),
    define_strict_function(
        "isSemver",
        "string > bool; string bool > bool",
        FunctionCostModel::Scan,
        |a, _| Ok(Version::parse(&version_text(a)?).is_ok().into()),
    ),
    define_strict_function("major", ".Semver > int", UNIT, |a, _| {
        semver_component(&a[0], |version| version.major)
    }),
    define_strict_function("minor", ".Semver > int", UNIT, |a, _| {
        semver_component(&a[0], |version| version.minor)
    }),
    define_strict_function("patch", ".Semver > int", UNIT, |a, _| {
        semver_component(&a[0], |version| version.patch)
    }),
];

fn semver_component<'a>(value: &Val, read: fn(&Version) -> u64) -> Result<Val<'a>> {
    let Val::Semver(version) = value else { return Err(no_such_overload_error()) };
    Ok(Val::Int(read(version) as i64))
}

/// Returns the version string passed to a CEL semver function. If the function's `normalize` argument is
/// true, `v01.2` becomes `1.2.0`.
fn version_text(args: &[Val]) -> Result<String> {
    let text = args[0].try_as_str()?;
    if !args.get(1).map_or(Ok(false), Val::try_as_bool)? {
        return Ok(text.to_owned());
    }

    let mut parts: Vec<&str> = text.strip_prefix('v').unwrap_or(text).splitn(3, '.').collect();
    for part in &mut parts {
        while matches!(part.as_bytes(), [b'0', b'0'..=b'9', ..]) {
            *part = &part[1..];
        }
    }
    parts.resize(3, "0");
    Ok(parts.join("."))
}
