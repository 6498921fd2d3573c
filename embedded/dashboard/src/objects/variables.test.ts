// Tests of which values are hidden.
import assert from "node:assert/strict";
import { test } from "node:test";
import { HIDDEN, maskedValue, withMaskedVariables } from "./variables";

void test("a credential is hidden by its name, or within a URL", () => {
  for (const name of ["DB_PASSWORD", "smtp.pass", "APP_KEY", "DBPASS", "apiToken", "SENTRY_DSN"]) {
    assert.equal(maskedValue(name, "walnut"), HIDDEN, name);
  }
  for (const value of [
    "redis://:walnut@db",
    "pg://a:x@walnut@db/a",
    "http://db/?password=walnut",
  ]) {
    assert.doesNotMatch(maskedValue("URL", value), /walnut/);
  }
  const args = withMaskedVariables(["--password", "walnut", "--requirepass=walnut", "--port", "1"]);
  assert.deepEqual(args, ["--password", HIDDEN, `--requirepass=${HIDDEN}`, "--port", "1"]);
  assert.deepEqual(withMaskedVariables({ env: [{ name: "TOKEN", value: "walnut" }] }), {
    env: [{ name: "TOKEN", value: HIDDEN }],
  });
});

void test("other values are shown", () => {
  for (const name of ["POSTGRES_PASSWORD_FILE", "KEYCLOAK_URL", "TOKEN_TTL"]) {
    assert.equal(maskedValue(name, "http://app@db:80/a"), "http://app@db:80/a", name);
  }
  assert.equal(maskedValue("ALLOW_EMPTY_PASSWORD", "yes"), "yes");
});
