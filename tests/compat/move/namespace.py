"""Steps of `rebuild`: a namespace is deleted twice, and comes back with `kvctl undelete` each time. The audit
logs must say who deleted it, and the bucket must not show its secrets."""

import base64
import json
import os
import re
import shutil
import subprocess
import time

from support import S3_SECRET, S3_USER, ApiServer, check, output_of, running, wait_for

SHOP = ["--pattern=/registry/*/shop/*", "--pattern=/registry/namespaces/shop"]
CORE, APPS = "/api/v1/namespaces/shop", "/apis/apps/v1/namespaces/shop"
CUSTOM = "/apis/compat.test/v1/namespaces/shop"
# Each deployment gets one replica set and two pods from the controllers.
WANTED = {f"{CORE}/secrets": 400, f"{CORE}/configmaps": 200, f"{CUSTOM}/widgets": 50,
          f"{APPS}/deployments": 25, f"{APPS}/replicasets": 25, f"{CORE}/pods": 50}
SECRET = b"the secret of the shop"
WATCHED_SECONDS = 60
ZSTANDARD_MAGIC = b"\x28\xb5\x2f\xfd"
WIDGETS = {
    "metadata": {"name": "widgets.compat.test"},
    "spec": {"group": "compat.test", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
             "versions": [{"name": "v1", "served": True, "storage": True,
                           "schema": {"openAPIV3Schema": {"type": "object"}}}]},
}


class Shop:
    """The namespace, and a controller manager that looks after it."""

    def __init__(self, installation, stack):
        self.port = installation.arguments.port
        self.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", WIDGETS)

        config = installation.work / "kubeconfig"
        server = {"server": f"https://127.0.0.1:{self.port}", "insecure-skip-tls-verify": True}
        config.write_text(json.dumps({
            "apiVersion": "v1", "kind": "Config", "current-context": "compat",
            "contexts": [{"name": "compat", "context": {"cluster": "compat", "user": "admin"}}],
            "clusters": [{"name": "compat", "cluster": server}],
            "users": [{"name": "admin", "user": {"token": "secret"}}]}))
        path = f"{os.environ['PATH']}:{installation.arguments.build}/kubernetes/programs/bin"
        command = [shutil.which("kube-controller-manager", path=path), f"--kubeconfig={config}",
                   "--secure-port=0", "--leader-elect=false", "--kube-api-qps=500", "--kube-api-burst=500"]
        log = installation.work / "controllers.log"
        self.controllers = stack.enter_context(running(command, log))
        wait_for("the garbage collector", lambda: "Proceeding to collect garbage" in log.read_text(), self.controllers)

    def request(self, method, path, body=None):
        return ApiServer(self.port).request(method, path, body)

    def create(self, path, body):
        wait_for(f"an object in {path}", lambda: self.request("POST", path, body).status in (201, 409))

    def fill(self):
        self.create("/api/v1/namespaces", {"metadata": {"name": "shop"}})
        labels = {"app": "shop"}
        bodies = {
            f"{CORE}/secrets": {"data": {"password": base64.b64encode(SECRET).decode()}},
            f"{CORE}/configmaps": {"data": {"colour": "green"}},
            f"{CUSTOM}/widgets": {"apiVersion": "compat.test/v1", "kind": "Widget"},
            f"{APPS}/deployments": {"spec": {"replicas": 2, "selector": {"matchLabels": labels}, "template": {
                "metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "web"}]}}}},
        }
        for path, body in bodies.items():
            for number in range(WANTED[path]):
                self.create(path, body | {"metadata": {"name": f"item-{number}"}})
        wait_for("the pods", lambda: len(self.objects()) == sum(WANTED.values()), self.controllers)

    def objects(self):
        """The objects that are not being deleted, each with its UID and its data."""
        lists = (json.load(self.request("GET", path))["items"] for path in WANTED)
        return {item["metadata"]["uid"]: item.get("data") for items in lists for item in items
                if item["metadata"]["name"].startswith("item-") and "deletionTimestamp" not in item["metadata"]}

    def delete(self):
        check(self.request("DELETE", CORE).status == 200, "the namespace is being deleted")
        wait_for("the end of the namespace", lambda: self.request("GET", CORE).status == 404, self.controllers)
        check(not self.objects(), "its objects are gone")


def delete_and_undelete(installation, stack):
    """Returns the revisions with which the two deletions began."""
    shop = Shop(installation, stack)
    shop.fill()
    objects = shop.objects()

    revisions = []
    for source in ([], [f"--from={installation.archive}"]):
        shop.delete()
        installation.create_object()
        if source:
            revision = json.loads(output_of(*installation.kvctl("get", "any", "-w", "json")))["header"]["revision"]
            output_of(*installation.kvctl("compact", str(revision)))

        listed = json.loads(output_of(*installation.kvctl("undelete", *SHOP, *source, "-w", "json")).splitlines()[-1])
        check(listed["keys"] > len(objects) and listed["time"], f"the last deletion is {listed}")
        revisions.append(listed["revision"])

        began = time.monotonic()
        output = output_of(*installation.kvctl("undelete", *SHOP, *source, "--before=last"))
        print(output[output.index("Restored"):], f"in {time.monotonic() - began:.1f} s", flush=True)
        time.sleep(WATCHED_SECONDS)
        check(shop.controllers.poll() is None and shop.objects() == objects,
              f"the same {len(objects)} objects exist {WATCHED_SECONDS} s later")
        check(json.load(shop.request("GET", CORE))["status"]["phase"] == "Active", "the namespace is active")
    return revisions


def check_audit_logs(installation, revisions):
    text = "".join(path.read_text() for path in installation.work.glob("audit-*.log"))
    writes = [(line["user"], line["revision"], operation["type"])
              for line in map(json.loads, text.splitlines()) for operation in line.get("operations", [])
              if operation.get("key") == "/registry/namespaces/shop" and "revision" in line]
    marks = [user for user, revision, kind in writes if revision in revisions and kind == "put"]
    deletes = [user for user, _, kind in writes if kind == "delete"]
    check(marks == deletes == ["kubernetes"] * 2, f"the namespace was marked by {marks}, and deleted by {deletes}")
    check(SECRET.decode() not in text, "the audit logs have no secret")


def check_bucket(installation):
    def run(*command, data=None, must_succeed=True):
        return subprocess.run(command, input=data, capture_output=True, check=must_succeed).stdout

    def get(path):
        return run("curl", "--silent", "--fail", "--aws-sigv4", "aws:amz:us-east-1:s3",
                   "--user", f"{S3_USER}:{S3_SECRET}", f"{os.environ['AWS_ENDPOINT']}/backups{path}")

    def reveals(data):
        starts = (found.start() for found in re.finditer(re.escape(ZSTANDARD_MAGIC), data))
        frames = (run("zstd", "-dc", data=data[start:], must_succeed=False) for start in starts)
        return any(SECRET in text or b"/registry/" in text for text in (data, *frames))

    listing = get("?max-keys=10000").decode()
    check("<IsTruncated>true" not in listing, "the bucket is listed completely")
    names = re.findall("<Key>(.*?[^/])</Key>", listing)
    readable, with_key = [], 0
    for name in names:
        data = get(f"/{name}")
        if reveals(data):
            readable.append(name)
        if (start := data.find(b"age-encryption.org/")) >= 0:
            with_key += reveals(run("age", "-d", "-i", installation.key, data=data[start:]))
    check(with_key and not readable,
          f"of {len(names)} objects, {len(readable)} show a secret or a key's name, and {with_key} do after `age -d`")
