"""Calls /clusterd/v1/stacks as the dashboard does. The file `drafts` beside this one runs it on the host."""

import json
import ssl
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.checks import CheckFailed, require, run, run_main, step, wait_until
from harness.web import Response, Server

Json = dict[str, Any]

CLIENT = sys.argv[1]
WORK = Path(sys.argv[2])
API = Server("127.0.0.1", 6443, ssl._create_unverified_context())

WEB = """services:
  web:
    image: base:1
    command: [sh, -c, 'echo "$$GREETING" >/tmp/index.html; exec httpd -f -h /tmp -p 8000']
    expose: [8000]
    stop_grace_period: 1s
    environment: {GREETING: "${GREETING:-hello}", DB_PASSWORD: "${DB_PASSWORD:?choose one}"}
    volumes: [./data:/data]
"""
WORKER = "  worker: {image: 'base:1', command: [sleep, '9999'], stop_grace_period: 1s}\n"
PASSWORD = {"DB_PASSWORD": "walnut-41"}
DEPLOYMENT_SECONDS = 300


def ctl(*arguments: str | Path) -> str:
    return run(CLIENT, "ctl", *arguments)


def inside(stack: str, script: str) -> str:
    return ctl("exec", "-n", stack, "deployment/web", "--", "sh", "-c", script).strip()


def expect(actual: object, expected: object) -> None:
    require(actual == expected, f"expected {expected!r}, got {actual!r}")


def mentions(answer: object, text: str) -> None:
    require(text in json.dumps(answer), f"expected {text!r} in {answer}")


def files(text: str) -> list[Json]:
    return [{"name": "compose.yaml", "text": text}]


def status_of(stack: str) -> Json:
    """Pauses first, because each call starts a process and is repeated while a test waits."""
    time.sleep(1)
    status: Json = json.loads(ctl("get", "-n", stack, f"stack/{stack}", "-o", "json")).get("status", {})
    return status


@dataclass(frozen=True)
class User:
    token: str

    def send(self, path: str, body: Json | None = None) -> Response:
        headers = {"Authorization": f"Bearer {self.token}"}
        return API.send("GET" if body is None else "POST", f"/clusterd/v1/stacks/{path}", body, headers)

    def ask(self, path: str, body: Json | None = None) -> Json:
        response = self.send(path, body)
        require(response.status == 200, f"{path}: {response.status} {response.text}")
        answer: Json = json.loads(response.text)
        return answer

    def source(self, stack: str) -> Json:
        return self.ask(f"source?name={stack}")

    def edit(self, stack: str, **changes: object) -> Json:
        """Returns a draft that starts from the stack as it is now."""
        return {"name": stack, "base": self.source(stack)["base"], **changes}

    def deploy(self, draft: Json, outcome: str = "Succeeded", path: str = "submit") -> Json:
        answer = self.ask(path, draft)
        expect(answer["problems"], [])

        def has_ended() -> bool:
            rollout = status_of(draft["name"]).get("deployment", {})
            return bool(rollout.get("generation") == answer["generation"] and rollout["outcome"] != "Deploying")

        wait_until("the deployment ends", has_ended, DEPLOYMENT_SECONDS)
        rollout: Json = status_of(draft["name"])["deployment"]
        require(rollout["outcome"] == outcome, f"expected {outcome}: {rollout}")
        return rollout


def user(name: str, role: str, namespace: str = "") -> User:
    ctl("create", "serviceaccount", name, "-n", "default")
    binding = ["rolebinding", "-n", namespace] if namespace else ["clusterrolebinding"]
    ctl("create", *binding, name, f"--clusterrole={role}", f"--serviceaccount=default:{name}")
    return User(ctl("create", "token", name, "-n", "default").strip())


def check_pasted(admin: User) -> None:
    step("Pasting a file, and filling in its variables")
    draft: Json = {"name": "shop", "files": files(WEB + "    env_file: .env\n" + WORKER)}
    preview = admin.ask("preview", draft)
    expect(preview["problems"][0]["line"], 7)
    expect([(one["name"], one["isMissing"]) for one in preview["variables"]], [("DB_PASSWORD", True), ("GREETING", False)])
    expect([(one["name"], one["suggestedPort"]) for one in preview["services"]], [("web", 8000), ("worker", None)])

    draft |= {"variables": PASSWORD | {"EXTRA": "a $b 'c'"}, "sites": ["web=shop.test"]}
    require("walnut-41" not in admin.send("preview", draft).text, "a preview shows a password")
    admin.deploy(draft)
    expect(inside("shop", 'echo saved >/data/note; echo "$DB_PASSWORD $EXTRA"'), "walnut-41 a $b 'c'")
    expect(Server("127.0.0.1", 80).send("GET", "/", None, {"Host": "shop.test"}).text, "hello\n")
    require("walnut-41" not in ctl("get", "stacks", "-n", "shop", "-o", "json"), "the Stack shows a password")
    mentions(admin.ask("submit", draft)["problems"], "already")

    step("Changing a variable, and refusing an edit of the revision before")
    stale = admin.edit("shop", variables={"GREETING": "stale"})
    change = admin.edit("shop", variables={"GREETING": "hi"})
    expect(admin.ask("preview", change)["changes"], ["variable GREETING", "web: settings"])
    admin.deploy(change)
    expect(admin.send("submit", stale).status, 409)
    mentions(admin.ask("submit", admin.edit("shop", variables={"GREETING": "hi"}, sites=["wbe=a.test"])), "no service wbe")

    step("Correcting a refused edit, which removes a service and a site")
    change = admin.edit("shop", files=files(WEB.replace("base:1", "absent:1\n    pull_policy: never")), sites=[])
    admin.deploy(change, "Refused")
    admin.deploy(change | {"files": files(WEB)})
    expect(ctl("get", "deployments,ingresses", "-n", "shop", "-o", "name").split(), ["deployment.apps/web"])
    expect(inside("shop", "cat /data/note; echo $GREETING"), "saved\nhi")

    step("Refusing the same file from a directory, which would leave the volume behind")
    (WORK / "compose.yaml").write_text(WEB)
    command: list[str | Path] = [CLIENT, "ctl", "stack", "deploy", "-c", WORK / "compose.yaml", "shop"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    require(done.returncode == 1 and "the volume dir-data" in done.stdout + done.stderr, str(done))

    step("Pasting the file again after a removal")
    ctl("stack", "rm", "shop")
    admin.deploy({"name": "shop", "files": files(WEB)})
    expect(inside("shop", "cat /data/note; echo $DB_PASSWORD"), "saved\nwalnut-41")
    ctl("stack", "rm", "shop", "--volumes")


def check_problems(admin: User) -> None:
    step("Refusing what needs a file or a variable of the master")
    present = WORK / "present.yaml"
    present.write_text("services: {other: {image: base}}\n")
    service = "services:\n  web:\n    image: base\n"

    for text, expected in [
        ("", "no services"),
        ("services: [", "compose.yaml:"),
        (f"{service}    imgae: a\n", "did you mean `image`"),
        ("services: {web: {build: .}}", "a build needs"),
        (f"include: [{present}]\n{service}", "no such file"),
        (f"{service}    env_file: {WORK}/.env\n", "no such file"),
        (f"{service}    secrets: [a]\nsecrets: {{a: {{file: {present}}}}}", "the cluster does not have"),
        (f"{service}    volumes: [./nginx.conf:/etc/nginx.conf]\n", "no file at this path"),
        (f"{service}    command: ${{PATH:?}}\n", "PATH needs a value"),
    ]:
        for path in ["preview", "submit"]:
            mentions(admin.ask(path, {"name": "broken", "files": files(text)})["problems"], expected)

    mentions(admin.ask("submit", {"name": "Not/Valid", "files": files(service)})["problems"], "not valid")
    require(admin.send("preview", {"name": "large", "files": files("#" * 300_000)}).status in (0, 413), "no size limit")
    require("broken" not in ctl("get", "namespaces"), "a draft with problems has created its namespace")


def check_deployed(admin: User) -> None:
    step("Editing a stack that ctl has deployed")
    folder = WORK / "blog"
    folder.mkdir()
    text = WEB.replace("image: base:1", "build: .").replace("./data:/data", "./data:/data, ./motd:/motd:ro")
    contents = {"compose.yaml": text, ".env": "DB_PASSWORD=hazel-7", "motd": "mounted"}
    for name, content in (contents | {"Dockerfile": "FROM base:1\nENV BUILT=yes\n"}).items():
        (folder / name).write_text(content)
    deploy: list[str | Path] = [CLIENT, "ctl", "stack", "deploy", "-c", folder / "compose.yaml", "blog"]
    run(*deploy, "--scale", "web=1")

    [file] = admin.source("blog")["files"]
    expect(file["text"], text)
    expect(admin.ask("preview", admin.edit("blog"))["changes"], [])
    for old, new, expected in [("build: .", "build: ./other", "a build needs"), ("./motd", "./new", "does not have")]:
        mentions(admin.ask("submit", admin.edit("blog", files=[file | {"text": text.replace(old, new)}])), expected)
    mentions(admin.ask("submit", admin.edit("blog", variables={"UNUSED": "a"})), "does not use")

    admin.deploy(admin.edit("blog", files=[file | {"text": text.replace("hello", "edited") + "    scale: 2\n"}]))
    expect(inside("blog", "echo $GREETING $BUILT $DB_PASSWORD $(cat /motd); echo here >/data/note"), "edited yes hazel-7 mounted")
    expect((folder / "data/note").read_text(), "here\n")
    expect(ctl("get", "deployment/web", "-n", "blog", "-o", "jsonpath={.spec.replicas}").strip(), "2")

    mentions(subprocess.run(deploy, capture_output=True, text=True, check=True).stderr, "edited in the dashboard")
    ctl("stack", "rm", "blog", "--volumes")


def check_rights(admin: User) -> None:
    step("Acting with the rights of the user")
    ctl("create", "namespace", "team")
    editor = user("editor", "edit", "team")
    viewer = user("viewer", "view", "team")
    draft: Json = {"name": "team", "files": files(WEB), "variables": PASSWORD}

    expect(User("").send("preview", draft).status, 401)
    expect(viewer.send("submit", draft).status, 403)
    expect(editor.send("submit", draft | {"name": "other"}).status, 403)
    editor.deploy(draft)
    expect(status_of("team")["history"][-1]["author"], "system:serviceaccount:default:editor")

    change = admin.edit("team", variables={"GREETING": "hi"})
    for response in [viewer.send("source?name=team"), viewer.send("preview", change), viewer.send("submit", change)]:
        expect(response.status, 403)
    ctl("stack", "rm", "team", "--volumes")


def check_restore(admin: User) -> None:
    step("Restoring from a backup, and undoing that")
    wish: Json = {"name": "notes"}
    admin.deploy(wish | {"files": files(WEB), "variables": PASSWORD})
    inside("notes", "echo saved >/data/note")
    ctl("volume", "backup", "-n", "notes", "dir-data")
    inside("notes", "echo later >/data/note")

    mentions(admin.ask("restore/plan", wish | {"at": "2020-01-01T00:00:00Z"})["problems"], "no successful revision")
    expect(admin.send("restore/submit", wish | {"plan": "another"}).status, 409)
    for request, note in [(wish, "saved"), (wish | {"undo": True}, "later")]:
        plan = admin.ask("restore/plan", request)
        mentions(plan["items"], "overwrite")
        admin.deploy(request | {"plan": plan["plan"]}, path="restore/submit")
        expect(inside("notes", "cat /data/note"), note)
    ctl("stack", "rm", "notes", "--volumes")


def check_git(admin: User) -> None:
    step("Following a Git branch whose file needs a variable")
    folder = WORK / "repositories/site"
    folder.mkdir()
    (folder / "compose.yaml").write_text(WEB + "    env_file: .env\n")
    git = ["git", "-C", str(folder), "-c", "user.name=Ada", "-c", "user.email=ada@example.com"]
    for arguments in [["init", "-b", "main"], ["add", "."], ["commit", "-m", "Start"]]:
        run(*git, *arguments)

    def wait_for_state(state: str, generation: int) -> None:
        def is_reached() -> bool:
            followed = status_of("site").get("git", {})
            return bool(followed.get("state") == state and followed["author"]["generation"] == generation)

        wait_until(f"the state is {state}", is_reached)

    def submit(draft: Json, state: str) -> None:
        expect(admin.ask("preview", draft)["problems"], [])
        wait_for_state(state, admin.ask("submit", draft)["generation"])

    mentions(admin.ask("submit", {"name": "site", "git": {"url": "not an address"}})["problems"], "https://")
    submit({"name": "site", "git": {"url": "http://127.0.0.1:8418/private/site", "token": "walnut-token"}}, "NeedsVariables")
    expect([one["name"] for one in admin.source("site")["variables"] if one["isMissing"]], ["DB_PASSWORD"])
    submit(admin.edit("site", variables=PASSWORD), "Current")

    step("Changing its variables and sites, but not its file")
    mentions(admin.ask("submit", admin.edit("site", files=files(WEB)))["problems"], "follows Git")
    admin.deploy(admin.edit("site", variables={"GREETING": "hi"}))
    submit(admin.edit("site", sites=["web=site.test"]), "Current")
    expect(Server("127.0.0.1", 80).send("GET", "/", None, {"Host": "site.test"}).text, "hi\n")
    expect(admin.ask("webhook", {"name": "site"})["path"], "/ui/hooks/site/site")
    ctl("stack", "rm", "site", "--volumes")


def main() -> None:
    parts: dict[str, Callable[[User], None]] = {
        "pasted": check_pasted,
        "problems": check_problems,
        "deployed": check_deployed,
        "rights": check_rights,
        "restore": check_restore,
        "git": check_git,
    }
    admin = user("owner", "cluster-admin")

    # Each part has a stack of its own, so a failure does not affect the others.
    failed = []
    for part in sys.argv[3:] or parts:
        try:
            parts[part](admin)
        except CheckFailed as error:
            print(f"FAILED: {part}: {error}")
            failed.append(part)
    require(not failed, ", ".join(failed))


run_main(main)
