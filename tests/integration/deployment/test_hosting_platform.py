"""The image runs one node from variables, behind a proxy that ends TLS, and grows to three."""

import json
import re

import pytest

from support.deployment.files import image_command, image_environment, shell_blocks
from support.programs import program
from timeball._system.files import file_system_type

KEY = "0123456789abcdef" * 4
VOLUME = "/var/lib/timeball"
PROXY = """
daemon off; master_process off; user root root; pid nginx.pid;
events {}
http {
    access_log off;
    client_body_temp_path a; proxy_temp_path b; fastcgi_temp_path c; uwsgi_temp_path d;
    scgi_temp_path e;
    server {
        listen 443 ssl;
        ssl_certificate certs/proxy.pem; ssl_certificate_key certs/proxy.key;
        location / { proxy_pass http://$upstream; proxy_set_header Host $host; }
    }
}
"""


def status(machine, url, *options):
    command = ["curl", "-skg", "-m5", "-o/dev/null", "-w%{http_code}", *options, url]
    return machine.attempt(command).stdout


def container_with(network, name, volume):
    volume.mkdir(exist_ok=True)
    container = network.add(name)
    container.mount(volume, VOLUME)
    return container


def stop(process):
    process.terminate()
    assert process.wait(60) == 0


def test_node_from_variables_is_closed_without_a_key(network, tmp_path):
    container, outside = container_with(network, "node", tmp_path / "volume"), network.add("other")
    container.start(image_command(None), image_environment() | {"TIMEBALL_DATA_DIR": VOLUME})
    network.wait(lambda: status(container, "http://127.0.0.1:7001/readyz") == "200")
    assert status(outside, f"http://{container.address}:7001/healthz") == "000"
    assert set(re.findall(r"(\S+):\d+ ", container.run(["ss", "-Hltn"]))) == {"127.0.0.1"}
    assert status(container, "http://127.0.0.1:7001/v1/jobs", "-HHost: jobs.example.com") == "403"


VOLATILE = {
    "tmpfs": 'mount -n -t tmpfs none "$1"',
    "overlay": """mount -n -t tmpfs none /opt/layers; cd /opt/layers; mkdir image own work
        mount -n -t overlay -o lowerdir=image,upperdir=own,workdir=work none "$1" """,
}


@pytest.mark.parametrize("kind", VOLATILE)
def test_node_refuses_data_that_a_deploy_would_delete(network, tmp_path, kind):
    container, place = network.add("node"), "/var/lib/my data"
    container.run(["mkdir", "/opt/layers", place])
    container.shell(VOLATILE[kind], place)
    container.run(["ln", "-s", place, "/var/lib/link"])
    plain = image_environment() | {"TIMEBALL_DISPOSABLE_DATA": ""}
    init = ["timeball", "init", f"--data-dir={place}/{{node}}"]
    container.run([*init, "/etc/served", "--node=a=tb-a"], plain)
    container.run([*init, "/etc/local"], plain)

    served = ["--config=/etc/served/timeball.toml", "--node=a"]
    for command, variables in (
        (["server"], {"TIMEBALL_DATA_DIR": f"{place}/new", "TIMEBALL_ADMIN_KEY": KEY}),
        (["server"], {"TIMEBALL_DATA_DIR": "/var/lib/link"}),
        (["server", *served], {}),
        (["config", "check", *served], {}),
    ):
        refused = container.attempt(["timeball", *command], plain | variables)
        assert refused.returncode == 2
        assert f"is {kind}); name a directory on a persistent volume" in refused.stderr
    assert container.run(["ls", "-A", place]) == ""

    def serves(url, arguments, variables):
        node = container.start(["timeball", "server", *arguments], plain | variables)
        network.wait(lambda: status(container, f"{url}/readyz") == "200")
        stop(node)

    serves("https://127.0.0.1:7001", ["--config=/etc/local/timeball.toml", "--node=a"], {})
    for_a_test = {"TIMEBALL_DATA_DIR": f"{place}/test", "TIMEBALL_DISPOSABLE_DATA": "1"}
    serves("http://127.0.0.1:7001", [], for_a_test)
    if file_system_type(tmp_path) not in VOLATILE:
        container.shell('mkdir "$2"; mount -n --bind "$1" "$2"', tmp_path, f"{place}/volume")
        serves("http://127.0.0.1:7001", [], {"TIMEBALL_DATA_DIR": f"{place}/volume"})


@pytest.mark.timeout(600)
def test_node_from_variables_survives_deploys_and_a_restore_and_grows(network, tmp_path):
    outside, proxy = network.add("outside"), network.add("proxy")
    network.publish("jobs.example.com", proxy)
    front = tmp_path / "front"
    outside.run(
        ["timeball", "init", str(front), "--node=proxy=jobs.example.com"], image_environment()
    )
    variables = image_environment() | {"TIMEBALL_DATA_DIR": VOLUME, "TIMEBALL_ADMIN_KEY": KEY}
    connect, init = shell_blocks("deployment.md", "A hosting platform")
    client = variables | {"TIMEBALL_CA_FILE": str(front / "ca.pem")}

    def run(script):
        return outside.shell(
            f'cd "$1"; {connect.splitlines()[0]}; {script}', tmp_path, environ=client
        )

    def deploy(name, port):
        container = container_with(network, name, tmp_path / "volume")
        container.make_root_read_only()
        node = container.start(image_command(None), variables | {"PORT": port})
        (front / "nginx.conf").write_text(PROXY.replace("$upstream", f"{container.address}:{port}"))
        nginx = proxy.start([program("nginx"), "-p", front, "-c", "nginx.conf", "-e", "stderr"], {})
        network.wait(lambda: status(outside, "https://jobs.example.com/readyz") == "200")
        return container, node, nginx

    container, node, nginx = deploy("first", "10000")
    assert status(outside, "https://jobs.example.com/v1/jobs") == "401"
    assert status(container, "http://[::1]:10000/readyz") == "200"
    page = ("-HOrigin: https://jobs.example.com", f"-HAuthorization: Bearer {KEY}")
    assert status(outside, "https://jobs.example.com/v1/jobs", *page) == "200"
    job = json.loads(run("timeball job create --queue=mail --after=1h --json"))["job_id"]
    reader = run("timeball apikey create --name reader --role read").strip()
    add = "timeball cluster add b --raft tb-b:7101 --http tb-b:7001 --no-files"
    assert "timeball init" in run(f"! {add} 2>&1")
    run("timeball cluster backup timeball.backup")
    variables["TIMEBALL_DATA_DIR"] = client["TIMEBALL_DATA_DIR"] = f"{VOLUME}/restored"
    container.shell('timeball restore - < "$1"', tmp_path / "timeball.backup", environ=variables)
    assert KEY not in (container.root / "log").read_text()
    for process in (node, nginx):
        stop(process)

    for name, port in (("second", "8080"), ("third", "7101")):
        _, node, nginx = deploy(name, port)
        shown = run(f"timeball cluster 2>&1; timeball job get {job}")
        assert "mail" in shown
        assert not re.search("(?i)warning|configuration", shown), shown
        for process in (node, nginx):
            stop(process)

    run(init)
    machines = {"a": container_with(network, "tb-a", tmp_path / "volume")}
    machines |= {name: container_with(network, f"tb-{name}", tmp_path / name) for name in "bc"}
    admin = {"TIMEBALL_URLS": "https://tb-a:7001", "PATH": variables["PATH"]}
    admin |= {"TIMEBALL_CA_FILE": str(tmp_path / "prod/ca.pem")}
    admin |= {"TIMEBALL_API_KEY_FILE": str(tmp_path / "prod/admin.key")}
    nodes = {}
    for name, machine in machines.items():
        network.publish(f"tb-{name}", machine)
        machine.mount(tmp_path / "prod", "/etc/timeball")
        add = f"timeball cluster add {name} --raft tb-{name}:7101 --http tb-{name}:7001"
        if name != "a":
            outside.shell(add, environ=admin)
        nodes[name] = machine.start(image_command(None), variables | {"TIMEBALL_NODE": name})
        network.wait(lambda: status(outside, f"https://tb-{name}:7001/readyz") == "200")  # noqa: B023
    stop(nodes["a"])
    others = "--url https://tb-b:7001,https://tb-c:7001 --timeout-ms 60s"
    get = f"timeball job get {job} {others} --consistency strong --api-key {reader}"
    assert "mail" in outside.shell(get, environ=admin)

    old_deploy = container_with(network, "rolled-back", tmp_path / "volume")
    refused = old_deploy.attempt(image_command(None), variables)
    assert (refused.returncode, "joined by others" in refused.stderr) == (2, True)
