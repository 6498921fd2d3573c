// Signing in and out.
import { request, requestJson, sessionExpired, sessionToken } from "./client";

const SESSION_PATH = "/ui/auth/session";

async function startSession(path: string, body: object, token: string): Promise<void> {
  const session = await requestJson<{ token: string }>(path, {
    method: "POST",
    body,
    token,
    onHub: true,
  });
  sessionExpired.set(false);
  sessionToken.set(session.token);
}

/** Exchanges a bearer token for a session, so that the browser does not keep the token itself. */
export function signInWithToken(token: string): Promise<void> {
  return startSession(SESSION_PATH, {}, token);
}

/** Exchanges the code of a link from `clusterd ctl dashboard` for a session. */
export function signInWithCode(code: string): Promise<void> {
  return startSession("/ui/auth/redeem", { code }, "");
}

/** Removes a link's code from the address bar and the history, and returns it. */
export function takeLoginCode(): string | undefined {
  const code = /^#login=(.+)$/.exec(location.hash)?.[1];
  if (code) history.replaceState(null, "", location.pathname + location.search);
  return code;
}

/** Ends the session. This browser forgets it even if the server cannot be told. */
export async function signOut(): Promise<void> {
  try {
    await request(SESSION_PATH, { method: "DELETE", onHub: true });
  } finally {
    sessionExpired.set(false);
    sessionToken.set("");
  }
}

export async function fetchUserName(signal: AbortSignal): Promise<string> {
  const review = await requestJson<{ status: { userInfo: { username: string } } }>(
    "/apis/authentication.k8s.io/v1/selfsubjectreviews",
    {
      method: "POST",
      body: { apiVersion: "authentication.k8s.io/v1", kind: "SelfSubjectReview" },
      signal,
      onHub: true,
    },
  );
  return review.status.userInfo.username;
}
