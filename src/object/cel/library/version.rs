//! Semantic versions.

use semver::Version;

use super::{Cost, Function, Result, UNIT, Val, failed, function, no_overload};

pub(super) const FUNCTIONS: &[Function] = &[
    function("semver", "string > Semver; string bool > Semver", Cost::Scan, |a, _| {
        let version =
            Version::parse(&version_text(a)?).map_err(|error| failed(error.to_string()))?;
        Ok(Val::Semver(version.into()))
    }),
    function("isSemver", "string > bool; string bool > bool", Cost::Scan, |a, _| {
        Ok(Version::parse(&version_text(a)?).is_ok().into())
    }),
    function("major", ".Semver > int", UNIT, |a, _| part(&a[0], |version| version.major)),
    function("minor", ".Semver > int", UNIT, |a, _| part(&a[0], |version| version.minor)),
    function("patch", ".Semver > int", UNIT, |a, _| part(&a[0], |version| version.patch)),
];

fn part<'a>(value: &Val, read: fn(&Version) -> u64) -> Result<Val<'a>> {
    let Val::Semver(version) = value else { return Err(no_overload()) };
    Ok(Val::Int(read(version) as i64))
}

/// Returns the version string to parse. If the second argument is `true`, normalizes it first: `v01.2`
/// becomes `1.2.0`.
fn version_text(args: &[Val]) -> Result<String> {
    let text = args[0].text()?;
    if !args.get(1).map_or(Ok(false), Val::bool)? {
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
