"""Renders the Compose files with docker-compose, and runs their services in podman. `.ci/deploy` runs this."""

import json
import re
import shutil
from pathlib import Path

from sandbox import USER, Container, create_network, take_lease
from shell import DEPLOY, documented, run, wait

NODES = ["node1", "node2", "node3"]


class Project:
    """Stands in for the Docker engine."""

    def __init__(self, directory):
        self.directory, self.containers = directory.resolve(), {}

    def services(self, options=""):
        # A warning would make this invalid JSON.
        return json.loads(run(f"docker-compose {options} config --format json", cwd=self.directory))["services"]

    def start(self, name, service):
        assert service["read_only"]
        options = ["--read-only", f"--hostname={service.get('hostname', name)}"]
        options += [f"--{flag.replace('_', '-')}={it}" for flag in ("cap_drop", "security_opt", "tmpfs") for it in service.get(flag, [])]
        options += [f"--env={key}={value}" for key, value in service["environment"].items()]
        for volume in service.get("volumes", []):
            source = self.directory / volume["source"]
            if volume["type"] == "volume":
                # A new volume inherits the owner of the image's directory.
                run(f"install -d -m 700 -o {USER} -g {USER} {source}")
            options.append(f"--volume={source}:{volume['target']}:{'ro' if volume.get('read_only') else 'rw'}")
        self.containers[name] = Container([name], options, service.get("command") or [])

    def down(self):
        while self.containers:
            self.containers.popitem()[1].stop()

    def follow(self, block):
        for line in block.splitlines():
            if line == "docker compose up --detach":
                for name, service in self.services().items():
                    if name not in self.containers:
                        self.start(name, service)
            elif line == "docker compose run --rm init":
                self.start("init", self.services("--profile init")["init"])
                assert self.containers["init"].process.wait(180) == 0, self.containers["init"].log.read_text()
                self.containers.pop("init").stop()
            elif match := re.fullmatch(r"docker compose exec (\S+) (.*)", line):
                self.containers[match[1]].exec(match[2])
            else:
                raise AssertionError(f"cannot run {line}")

    def lose_volumes(self, names):
        for name in names:
            self.containers.pop(name).stop()
            shutil.rmtree(self.directory / name)
        self.follow("docker compose up --detach")
        for name in names:
            wait(f"{name} waits after losing its volume", lambda: "waiting for init" in self.health(f"--endpoints {name}:7400"))

    def health(self, options=""):
        return self.containers["node1"].exec(f"lockstep health {options}", None)


def exercise(name):
    project = Project(Path(shutil.copytree(DEPLOY / "compose", name, ignore=shutil.ignore_patterns("certs", ".env"))))
    for file in project.directory.glob("*.toml"):
        file.write_text(file.read_text().replace("[cluster]", "[cluster]\ncells = 2\nsegment_mib = 4"))
    url, options = "http://proxy:7410", ""
    if name == "secured":
        run(documented("deploy.md", "lockstep cert ca compose"), cwd=name)
        url, options = "https://proxy:7410", f"--cacert {name}/certs/ca.crt --cert {name}/certs/ops.crt --key {name}/certs/ops.key"
    try:
        project.follow(documented("deploy.md", "docker compose up"))
        if name == "secured":
            Path("policy.toml").write_text('[principals."cert:ops"]\n[namespaces.demo]\nlock = ["cert:ops"]\n')
            ops = "--tls-ca certs/ca.crt --tls-cert certs/ops.crt --tls-key certs/ops.key"
            run(f"lockstep policy apply ../policy.toml --endpoints node1:7400 {ops}", cwd=name)
        first = take_lease(url, options)
        project.lose_volumes(["node3"])
        project.follow(documented("deploy.md", "docker compose exec node1 lockstep members replace"))
        wait(f"{name}: the node is replaced", lambda: project.health().startswith("healthy"))
        assert take_lease(url, options) > first
        if name == "secured":
            run("lockstep cert client shop", cwd=name)
            shop = "--tls-ca certs/ca.crt --tls-cert certs/shop.crt --tls-key certs/shop.key"
            probe = f"curl -sS --noproxy '*' {options.replace('/ops.', '/shop.')} {url}/livez"
            run(probe)
            run(documented("deploy.md", "lockstep cert show --fingerprint"), cwd=name)
            wait("the proxy denies a certificate", lambda: "curl: " in run(probe, None))
            wait("the nodes deny it", lambda: "rejected the local certificate" in run(f"lockstep whoami --endpoints node1:7400 {shop}", None, cwd=name))
        project.lose_volumes(NODES)
    finally:
        project.down()


if __name__ == "__main__":
    create_network()
    exercise("plain")
    exercise("secured")
