// Signing in and out.
import { Store } from "@/store";
import { request, requestJson, sessionExpired, sessionToken, toApiError } from "./client";

const SESSION_PATH = "/ui/auth/session";
const END_TIMEOUT_MS = 10_000;

/** The tokens of sessions that could not be ended. Only this tab's memory has them. */
export const unendedSessions = new Store<string[]>([]);

async function endSession(token: string): Promise<void> {
  const signal = AbortSignal.timeout(END_TIMEOUT_MS);
  const hasEnded = await request(SESSION_PATH, {
    method: "DELETE",
    token,
    signal,
    onHub: true,
  }).then(
    () => true,
    (error) => toApiError(error).code === 401,
  );

  const others = unendedSessions.get().filter((other) => other !== token);
  unendedSessions.set(hasEnded ? others : [...others, token]);
}

/** Ends sessions on the server, and adds those for which that fails to `unendedSessions`. */
export async function endSessions(tokens: string[]): Promise<void> {
  await Promise.all(tokens.filter(Boolean).map(endSession));
}

async function startSession(path: string, body: object, token: string): Promise<void> {
  const session = await requestJson<{ token: string }>(path, {
    method: "POST",
    body,
    token,
    onHub: true,
  });

  // All tabs share one token, so nobody could sign out of the previous session later.
  const previous = sessionToken.get();
  sessionExpired.set(false);
  sessionToken.set(session.token);
  await endSessions([previous, ...unendedSessions.get()]);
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
  await endSessions([sessionToken.get(), ...unendedSessions.get()]);
  sessionExpired.set(false);
  sessionToken.set("");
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
