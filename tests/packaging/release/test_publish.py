"""Runs packaging/publish in a tagged clone, with registries in a private network namespace.

The script has only the programs that the release workflow's job gives it.
"""

import hashlib
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import time
import urllib.request
import zipfile
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from conftest import ROOT, only, run
from publish_job import write_programs

CLONE = Path(os.environ["RELEASE_CLONE"])
VERSION = re.search(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.M)[1]

# The registries can use their default ports, because the network namespace is private.
PYPI_PORT = 8080
NPM_PORT = 4873
OCI_PORT = 5000
PYPI = f"http://127.0.0.1:{PYPI_PORT}"
NPM = f"http://127.0.0.1:{NPM_PORT}"
OCI = f"127.0.0.1:{OCI_PORT}"
# Seconds for a registry to start; generous for a busy machine.
START_TIMEOUT = 120

IMAGE = f"{OCI}/owner/fairlock"
PLATFORMS = re.findall(r"@fairlock/([\w-]+)", (ROOT / "bindings/node/lib/native.js").read_text())

# GitHub and the registries for Cargo and Maven do not run locally, so these fake programs only
# record the uploads. The upload of NAME fails if the file refuse-NAME exists. Like the real
# command, `cargo info` downloads the crate.
RECORDERS = {
    "cargo": """
        if [ "$1" = info ]; then
            cache=${CARGO_HOME:-$HOME/.cargo}/registry/cache/index
            mkdir -p "$cache" && exec cp "$WORK/crates/${2%@*}-${2#*@}.crate" "$cache"
        fi
        # The last argument of `cargo publish` is the package.
        for name; do :; done
        [ ! -e "$WORK/refuse-$name" ] || exit 1
        cp "$WORK/dist/$name"-[0-9]*.crate "$WORK/crates" && echo "$name" >>"$WORK/uploads"
    """,
    "curl": """
        # The requests to Maven's publisher API. The eighth argument of an upload is its bundle.
        case $* in
        --version) echo curl 8.18.0 ;;
        */published*) ! grep -qx jars "$WORK/uploads" || echo '{"published":true}' ;;
        */upload*USER_MANAGED*) cp "${8#bundle=@}" "$WORK" && echo ID ;;
        */status*) [ -e "$WORK/refuse-jars" ] && echo '"FAILED"' || echo '"VALIDATED"' ;;
        */deployment/ID*) echo jars >>"$WORK/uploads" ;;
        *) exit 1 ;;
        esac
    """,
    "gh": """
        [ "$1" != --version ] || { echo gh version 2.97.0; exit; }
        [ ! -e "$WORK/refuse-github" ] || { echo "HTTP 401: Bad credentials" >&2; exit 1; }
        case $2 in
        list) ;;
        view) [ -d "$WORK/github" ] ;;
        create) mkdir "$WORK/github" && touch "$WORK/github/draft" ;;
        upload) shift 4 && cp "$@" "$WORK/github" ;;
        edit) rm -f "$WORK/github/draft" ;;
        *) exit 1 ;;
        esac
    """,
}


@pytest.fixture(scope="session", autouse=True)
def private_network():
    assert [name for _, name in socket.if_nameindex()] == ["lo"], "uploads need a private network"
    run("ip", "link", "set", "lo", "up")


def write_checksums(dist):
    (dist / "SHA256SUMS").write_text(run("sh", "-c", "sha256sum -- *fairlock*", cwd=dist))


def write_image(archive, architecture):
    """Write a container image of one layer, in the format of `docker save`."""
    run("tar", "-cf", "layer.tar", "-C", ROOT, "LICENSE-MIT")
    layer = "sha256:" + hashlib.sha256(Path("layer.tar").read_bytes()).hexdigest()
    rootfs = {"type": "layers", "diff_ids": [layer]}
    config = {"architecture": architecture, "os": "linux", "rootfs": rootfs}
    Path("config.json").write_text(json.dumps(config))

    manifest = {"Config": "config.json", "RepoTags": ["fairlock:test"], "Layers": ["layer.tar"]}
    Path("manifest.json").write_text(json.dumps([manifest]))
    run("tar", "-czf", archive, "manifest.json", "config.json", "layer.tar")


@pytest.fixture(scope="session")
def assembled(tmp_path_factory):
    """The host's packages, the chart, and stand-ins for the images and the other npm platforms."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("assembled"))
        dist = Path(shutil.copytree(CLONE / "dist", "dist")).absolute()

        # Pack empty binaries for the npm platforms that were not built.
        for name in ("", ".exe", "_node.dll"):
            Path(f"fairlock{name}").touch()
        for name in ("so", "dylib"):
            Path(f"libfairlock_node.{name}").touch()
        for platform in PLATFORMS:
            if not (dist / f"fairlock-{platform}-{VERSION}.tgz").exists():
                run("node", CLONE / "bindings/node/scripts/pack.js", dist, platform, ".")

        # Add the images and the chart under the names that packaging/publish expects.
        write_image(dist / f"fairlock-image-{VERSION}-x86_64.tar.gz", "amd64")
        write_image(dist / f"fairlock-image-{VERSION}-aarch64.tar.gz", "arm64")
        run("helm", "package", CLONE / "packaging/helm")
        shutil.move(f"fairlock-{VERSION}.tgz", dist / f"fairlock-chart-{VERSION}.tar.gz")

    write_checksums(dist)
    return dist


@pytest.fixture
def dist(assembled, tmp_path):
    """A copy of the release, and a checkout of its tag whose remote is origin.git."""
    run("git", "clone", "--bare", CLONE, "origin.git")
    run("git", "clone", "origin.git", "checkout")
    return shutil.copytree(assembled, tmp_path / "dist")


@pytest.fixture(autouse=True)
def home(assembled, empty_directory, tmp_path, monkeypatch):
    """Replace the caller's credentials and registries."""
    for name in list(os.environ):
        if name.upper().startswith(("CARGO_HOME", "NPM_", "PIP_", "TWINE_", "XDG_", "GNUPG")):
            monkeypatch.delenv(name)

    variables = {
        "CONTAINERS_STORAGE_CONF": tmp_path / "storage.conf",
        "HOME": tmp_path,
        "MAVEN_PORTAL": "unused",
        "MAVEN_TOKEN": "unused",
        "PIP_CONFIG_FILE": os.devnull,
        "PIP_INDEX_URL": f"{PYPI}/simple",
        "SSL_CERT_FILE": tmp_path / "cert.pem",
        "TWINE_PASSWORD": "unused",
        "TWINE_REPOSITORY_URL": PYPI,
        "TWINE_USERNAME": "unused",
        "WORK": tmp_path,
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, str(value))
    # twine and pypi-server are installed beside the interpreter.
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")

    token = f"{NPM.removeprefix('http:')}/:_authToken=unused"
    Path(".npmrc").write_text(f"registry={NPM}\n{token}\naudit=false\n")
    Path(".gitconfig").write_text("[user]\nname = test\nemail = test@example.org\n")
    Path("storage.conf").write_text(
        f'[storage]\ndriver = "vfs"\ngraphroot = "{tmp_path}/graph"\nrunroot = "{tmp_path}/run"\n'
    )


@pytest.fixture(autouse=True)
def recorders(home, tmp_path, monkeypatch):
    """Put the fake programs first on PATH."""
    Path("uploads").touch()
    Path("crates").mkdir()
    Path("bin").mkdir()
    for name, body in RECORDERS.items():
        Path("bin", name).write_text(f"#!/bin/sh{body}")
        Path("bin", name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin", prepend=":")


@pytest.fixture(autouse=True)
def signing_key(home):
    """Create the key that signs the jars. Stop gpg's agent after the test."""
    run("gpg", "--batch", "--passphrase=", "--quick-generate-key", "test@example.org", "ed25519")
    yield
    run("gpgconf", "--kill", "all")


def wait_for_port(port):
    deadline = time.monotonic() + START_TIMEOUT
    while True:
        try:
            socket.create_connection(("127.0.0.1", port)).close()
            return
        except ConnectionRefusedError:
            assert time.monotonic() < deadline, f"nothing listens on port {port}"
            time.sleep(0.1)


@pytest.fixture(autouse=True)
def registries(home):
    """Run empty registries for Python, npm and OCI in the test's directory."""
    request = "req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=test"
    run("openssl", *request.split(), "-addext=subjectAltName=IP:127.0.0.1")

    http = {"addr": OCI, "tls": {"certificate": "cert.pem", "key": "key.pem"}}
    oci = {"version": "0.1", "storage": {"filesystem": {"rootdirectory": "oci"}}, "http": http}
    Path("oci.yaml").write_text(json.dumps(oci))

    packages = {"**": {"access": "$all", "publish": "$all"}}
    npm = {"storage": "npm", "max_body_size": "200mb", "packages": packages}
    Path("npm.yaml").write_text(json.dumps(npm))
    Path("pypi").mkdir()

    commands = {
        # Python's registry accepts an identical file again.
        PYPI_PORT: "pypi-server run -i 127.0.0.1 -a . -P . --overwrite --disable-fallback pypi",
        NPM_PORT: f"verdaccio --config npm.yaml --listen 127.0.0.1:{NPM_PORT}",
        OCI_PORT: "docker-registry serve oci.yaml",
    }

    with ExitStack() as stack:
        for command in commands.values():
            process = stack.enter_context(subprocess.Popen(command.split()))
            stack.callback(process.kill)
        for port in commands:
            wait_for_port(port)
        yield


def publish_command():
    """Return the command that runs packaging/publish with the programs of the workflow's job."""
    programs = Path("job-bin").absolute()
    shutil.rmtree(programs, ignore_errors=True)
    write_programs(Path("checkout"), programs)
    return ["env", f"PATH={programs}", Path("checkout/packaging/publish").absolute()]


def publish(*steps, code=0):
    """Run the given steps of packaging/publish, or by default all of them."""
    return run(*publish_command(), "dist", *steps, code=code)


def recorded():
    """Return the uploads to the registries for Cargo and Maven, in order."""
    return Path("uploads").read_text().split()


def go_tag():
    """Return the remote's listing of the Go module's tag, which is empty until it is pushed."""
    return run("git", "-C", "origin.git", "for-each-ref", "refs/tags/bindings")


def npm_time(name):
    """Return the time of publication in ISO 8601 format, which sorts chronologically."""
    with urllib.request.urlopen(f"{NPM}/{name}") as reply:
        return json.load(reply)["time"][VERSION]


def check_order_of_crates(dist, order):
    """Check that every crate was uploaded, and after its dependencies."""
    assert sorted(f"{name}-{VERSION}" for name in order) == sorted(
        crate.stem for crate in dist.glob("*.crate")
    )

    for index, name in enumerate(order):
        stem = f"{name}-{VERSION}"
        manifest = run("tar", "-xzOf", dist / f"{stem}.crate", f"{stem}/Cargo.toml")
        dependencies = re.findall(r"^\[dependencies\.(fairlock.*)\]", manifest, re.M)
        assert set(dependencies) <= set(order[:index]), name
        if name == "fairlock-server":
            assert "fairlock" in dependencies, "the manifest was not parsed"


def check_bundle():
    """Check that the bundle for Maven has all files, each with a signature and a checksum."""
    with zipfile.ZipFile("bundle.zip") as bundle:
        bundle.extractall("bundle")
    assert os.listdir("bundle") == ["io"]

    files = [path for path in Path("bundle").rglob("*") if path.suffix in (".jar", ".pom")]
    # Three modules have a POM and three jars each, and their parent has a POM.
    assert len(files) == 3 * 4 + 1
    for file in files:
        run("gpg", "--verify", f"{file}.asc", file)
        assert Path(f"{file}.sha1").read_text() == hashlib.sha1(file.read_bytes()).hexdigest()


def check_image_and_chart():
    """Check that the image has both architectures, and that the published chart uses it."""
    manifests = json.loads(run("buildah", "manifest", "inspect", f"{IMAGE}:{VERSION}"))["manifests"]
    assert {entry["platform"]["architecture"] for entry in manifests} == {"amd64", "arm64"}

    chart = [f"oci://{OCI}/owner/charts/fairlock", "--version", VERSION]
    pods = run("helm", "template", "test", *chart, "--set=mode=raft,auth.existingSecret=test")
    assert f'image: "{IMAGE}:{VERSION}"' in pods


def check_go_tag():
    """Check that the pushed tag has the generated code."""
    generated = f"bindings/go/v{VERSION}:bindings/go/internal/core/core.go"
    run("git", "-C", "origin.git", "cat-file", "-e", generated)


def test_interrupted_release_continues(dist):
    # The first attempt stops at the last crate.
    Path("refuse-fairlock-server").touch()
    publish(code=1)
    assert len(recorded()) == len(list(dist.glob("*.crate"))) - 1
    assert not os.listdir("pypi")
    assert not go_tag()
    assert not Path("github").exists()

    # Publish an arbitrary platform, as if the next attempt had stopped among the npm packages.
    run("npm", "publish", dist / f"fairlock-{PLATFORMS[1]}-{VERSION}.tgz")

    # The workflow's next attempt has a new checkout.
    Path("refuse-fairlock-server").unlink()
    shutil.rmtree("checkout")
    run("git", "clone", "origin.git", "checkout")
    output = publish()
    # The verification step runs two smoke tests, for the Python and Node.js packages.
    assert "2 passed, 0 failed" in output

    # Every registry now has its part of the release.
    uploads = recorded()
    *crates, jars = uploads
    check_order_of_crates(dist, crates)
    assert jars == "jars"
    check_bundle()
    assert set(os.listdir("pypi")) == {only(dist, "*.whl").name, f"fairlock-{VERSION}.tar.gz"}
    check_image_and_chart()
    check_go_tag()
    assert set(os.listdir("github")) == set(os.listdir(dist))

    # The main npm package comes after those of the platforms, on which it depends.
    assert npm_time("fairlock") > max(npm_time(f"@fairlock%2f{name}") for name in PLATFORMS)

    # A further attempt has nothing left to do.
    tag = go_tag()
    publish()
    assert recorded() == uploads
    assert go_tag() == tag


def test_tool_check_names_every_gap_of_the_job(dist):
    run(*publish_command(), "--check-tools")

    # The job installs none of its tools.
    Path("checkout/.github/actions/setup-publish/action.yml").write_text("")
    output = run(*publish_command(), "--check-tools", code=1)
    for program in ("cargo", "node", "npm", "python3", "twine"):
        assert re.search(rf"needs {program} [\d.]+ or later", output), program


def test_kubernetes_guide_ignores_a_later_chart(dist):
    """The guide also uses its command to scale and to recover, which must keep the image."""
    charts = f"oci://{OCI}/owner/charts"
    publish("chart")

    # Publish a version that is later than any real one.
    run("helm", "package", "checkout/packaging/helm", "--version=99.0.0", "--app-version=99.0.0")
    run("helm", "push", "fairlock-99.0.0.tgz", charts)

    guide = Path("checkout/docs/kubernetes.md").read_text()
    commands = re.findall(r"^helm upgrade --install (.*)", guide, re.M)
    assert commands
    Path("values.yaml").write_text("{mode: raft, auth: {existingSecret: test}}")
    for command in commands:
        arguments = re.sub(r"oci://\S+", f"{charts}/fairlock", command).split()
        assert f'image: "{IMAGE}:{VERSION}"' in run("helm", "template", *arguments)


def test_twine_receives_attestations_but_uploads_no_extra_files(dist):
    files = [only(dist, "*.whl"), dist / f"fairlock-{VERSION}.tar.gz"]

    # Invalid attestations prove that twine receives them. It wraps the lines of its error.
    for file in files:
        Path(f"{file}.publish.attestation").write_text("not JSON")
    output = publish("wheels", code=1)
    assert "invalid JSON in attestation" in " ".join(output.split())

    # Valid ones are not uploaded as files of their own.
    for file in files:
        Path(f"{file}.publish.attestation").write_text("{}")
    publish("wheels", "github")
    assert len(os.listdir("pypi")) == len(files)
    assert not list(Path("github").glob("*.attestation"))


# The main package, and an arbitrary one of the platform packages.
@pytest.mark.parametrize("name", ["fairlock", f"@fairlock/{PLATFORMS[-1]}"])
def test_foreign_npm_package_stops_the_release(dist, name):
    """A package with the same name and version must not be mistaken for an earlier upload."""
    Path("foreign").mkdir()
    Path("foreign/package.json").write_text(json.dumps({"name": name, "version": VERSION}))
    run("npm", "publish", "./foreign")

    output = publish("crates", "npm", code=1)
    assert f"{name}@{VERSION} that differs" in output

    # The registry still has only the foreign package, and the earlier step uploaded no crate.
    assert len(list(Path().glob("npm/**/*.tgz"))) == 1
    assert not recorded()


@pytest.mark.parametrize("file", [".cargo_vcs_info.json", "Cargo.toml"])
def test_foreign_crate_stops_the_release(dist, file):
    """The published crate's .cargo_vcs_info.json names another commit, or is missing."""
    stem = f"fairlock-{VERSION}"
    Path(stem).mkdir()
    Path(stem, file).write_text(json.dumps({"git": {"sha1": "0" * 40}}))
    run("tar", "-czf", f"crates/{stem}.crate", stem)

    output = publish("crates", code=1)
    assert f"fairlock@{VERSION} that was not built from" in output
    assert not recorded()


class Fault(NamedTuple):
    """A shell command that breaks the release, and a part of the resulting error."""

    command: str
    error: str


UPDATE_SUMS = "(cd dist && sha256sum -- *fairlock* >SHA256SUMS)"
COMMIT = "git -C checkout commit --quiet --all --allow-empty --message=later"
FAULTS = {
    "text": Fault("echo 'It is not published.' >>checkout/README.md", "replace these placeholders"),
    "changes": Fault("touch checkout/core/src/new.rs", "not a clean checkout"),
    "commit": Fault(COMMIT, "not a clean checkout"),
    "build": Fault(f"{COMMIT} && git -C checkout tag -f v{VERSION}", "was not built from"),
    "checksum": Fault(f"echo >>dist/fairlock-go-{VERSION}.tar.gz", "FAILED"),
    "platform": Fault(f"rm dist/*darwin-x64* && {UPDATE_SUMS}", "lacks the platform darwin-x64"),
    "key": Fault("gpgconf --kill all && rm -r .gnupg", "secret key"),
    "python": Fault("echo 3.14 >checkout/.python-version", "the step verify needs python3"),
    "wheel": Fault(
        f"mv dist/*.whl dist/fairlock-{VERSION}-cp315-abi3-win_amd64.whl && {UPDATE_SUMS}",
        "No matching distribution",
    ),
    "github": Fault("touch refuse-github", "Bad credentials"),
    "jars": Fault("touch refuse-jars", "did not accept the jars"),
    "image": Fault(f"rm dist/*image*aarch64* && {UPDATE_SUMS}", "aarch64.tar.gz: No such file"),
    "chart": Fault(
        "tar -xzf dist/*chart* && sed -i 's/^  repository: .*/  repository: other/' */values.yaml"
        f" && tar -czf dist/*chart* fairlock && {UPDATE_SUMS}",
        "the chart does not name",
    ),
    "remote": Fault(
        "git -C checkout remote set-url --push origin missing", "'missing' does not appear"
    ),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_failed_check_publishes_nothing(dist, fault):
    run("sh", "-ec", FAULTS[fault].command)
    # The exit code depends on the program that fails, so `!` accepts any failure.
    output = run("sh", "-c", '! "$@"', "sh", *publish_command(), "dist")
    assert FAULTS[fault].error in output
    if fault == "text":
        # The edit would also fail the next check, so the script must have stopped before that.
        assert "not a clean checkout" not in output

    assert not os.listdir("pypi")
    assert not list(Path().glob("npm/**/*.tgz"))
    assert not Path("oci").exists()
    assert not recorded()
    assert not go_tag()
    assert not Path("github").exists()
