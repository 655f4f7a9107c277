"""Test install.sh and the man pages and completions that it installs."""

import os
import re
import shutil

import pytest

from conftest import BINARY, EXIT_USAGE, PACKAGING, ROOT, require, run, succeed


def commands():
    """Return the subcommands listed by `fairlock --help`."""
    text = succeed(BINARY, "--help")
    listed = text.split("Commands:\n", 1)[1].split("\n\n", 1)[0]
    names = re.findall(r"^  ([\w-]+) ", listed, re.M)
    return [name for name in names if name != "help"]


def install_to_usr(destination):
    env = {"DESTDIR": str(destination), "BINARY": str(BINARY)}
    succeed(PACKAGING / "install.sh", "/usr", env=env)


def path_with_fakes(directory, **scripts):
    """Write shell scripts to `directory`, and return a PATH on which they replace programs."""
    directory.mkdir()
    for name, script in scripts.items():
        (directory / name).write_text(f"#!/bin/sh\n{script}\n")
        (directory / name).chmod(0o755)
    return f"{directory}:{os.environ['PATH']}"


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    """An installation that the tests share, and therefore must not change."""
    directory = tmp_path_factory.mktemp("package")
    install_to_usr(directory)
    return directory


def test_installs_binary_documents_and_system_files(installed):
    program = installed / "usr/bin/fairlock"
    assert succeed(program, "--version") == succeed(BINARY, "--version")

    for path in [
        "usr/share/man/man1/fairlock.1",
        "usr/share/bash-completion/completions/fairlock",
        "usr/share/zsh/site-functions/_fairlock",
        "usr/share/fish/vendor_completions.d/fairlock.fish",
        "usr/lib/sysusers.d/fairlock.conf",
        "usr/share/doc/fairlock/docs/admin.png",
        "usr/share/doc/fairlock/bindings/python/README.md",
        "usr/share/doc/fairlock/packaging/helm/files/dashboard.json",
        "usr/share/doc/fairlock/packaging/helm/files/prometheus-rules.yaml",
        *(f"usr/share/doc/fairlock/{page.relative_to(ROOT)}" for page in ROOT.glob("docs/**/*.md")),
        "etc/fairlock/fairlock.toml",
    ]:
        mode = (installed / path).stat().st_mode & 0o777
        assert mode == 0o644, f"{path}: {mode:o}"

    unit = (installed / "usr/lib/systemd/system/fairlock.service").read_text()
    assert "ExecStart=/usr/bin/fairlock serve" in unit
    assert "/usr/local" not in unit


def test_keeps_existing_configuration(tmp_path):
    install_to_usr(tmp_path)
    settings = tmp_path / "etc/fairlock/fairlock.toml"
    settings.write_text("max_connections = 5\n")

    install_to_usr(tmp_path)
    assert settings.read_text() == "max_connections = 5\n"


def test_keeps_mode_of_existing_directory(tmp_path):
    install_to_usr(tmp_path)
    # `install -d` would reset this to 755.
    (tmp_path / "usr/bin").chmod(0o775)

    install_to_usr(tmp_path)
    assert (tmp_path / "usr/bin").stat().st_mode & 0o777 == 0o775


def test_man_pages_cover_all_options(installed):
    directory = installed / "usr/share/man/man1"
    expected = {"fairlock.1", *(f"fairlock-{name}.1" for name in commands())}
    assert {path.name for path in directory.iterdir()} == expected

    for name in commands():
        page = (directory / f"fairlock-{name}.1").read_text().replace("\\-", "-")
        help_text = succeed(BINARY, name, "--help")
        options = set(re.findall(r"^ +(?:-\w, )?(--[\w-]+)", help_text, re.M))
        assert options, name

        missing = options - set(re.findall(r"--[\w-]+", page))
        assert not missing, f"{name}: {missing}"

    # A formatted page shows an option together with its environment variable.
    text = succeed(
        require("man"),
        "--local-file",
        "--warnings",
        directory / "fairlock-serve.1",
        env={"MANWIDTH": "100", "LC_ALL": "C.UTF-8"},
    )
    assert "--data-dir" in text
    assert "FAIRLOCK_DATA_DIR" in text


def test_man_pages_pass_mandoc_lint(installed):
    done = run(
        require("mandoc"),
        "-Tlint",
        "-W",
        "warning",
        *sorted((installed / "usr/share/man/man1").iterdir()),
    )

    # The pages have no date, to keep builds reproducible. A redundant paragraph macro in the
    # generated pages is harmless too, because mandoc skips it.
    wrong = [
        line
        for line in (done.stdout + done.stderr).splitlines()
        if "cannot parse date" not in line and "skipping paragraph macro" not in line
    ]
    assert wrong == []


def complete_in_bash(installed, line):
    """Call the registered completion function with the variables that bash would set."""
    script = f"""
        source {installed}/usr/share/bash-completion/completions/fairlock
        COMP_LINE={line!r} COMP_POINT=${{#COMP_LINE}}
        read -ra COMP_WORDS <<<"$COMP_LINE"
        COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
        handler=$(complete -p fairlock | sed 's/.*-F \\([^ ]*\\).*/\\1/')
        "$handler" fairlock "${{COMP_WORDS[COMP_CWORD]}}" "${{COMP_WORDS[COMP_CWORD - 1]}}"
        printf '%s\\n' "${{COMPREPLY[@]}}"
    """
    return succeed("bash", "--norc", "-c", script).split()


def complete_in_fish(installed, line):
    fish = require("fish")
    completions = installed / "usr/share/fish/vendor_completions.d/fairlock.fish"
    script = f"source {completions}; complete --do-complete '{line}'"
    return [row.split("\t")[0] for row in succeed(fish, "--no-config", "-c", script).splitlines()]


def complete_in_zsh(installed, line):
    """Drive zsh through a pseudo-terminal, with `compadd` wrapped to print the candidates."""
    zsh = require("zsh")
    script = f"""
        zmodload zsh/zpty
        zpty -b inner {zsh} -f -i
        zpty -w inner 'PROMPT=; RPROMPT=; fpath=({installed}/usr/share/zsh/site-functions $fpath); autoload -U compinit; compinit -u -D'
        zpty -w inner 'compadd() {{ local -a it; builtin compadd -O it "$@"; print -rl -- "<<"${{^it}}">>"; builtin compadd "$@" }}; stty -echo'
        # Wait for the line editor; earlier input would be discarded.
        zpty -w inner 'zle-line-init() {{ print REA""DY }}; zle -N zle-line-init'
        zpty -r -m inner out '*READY*'
        zpty -w -n inner $'{line}\\t'
        # Clear the line and print an end marker.
        zpty -w inner $'\\x15print EN""D'
        zpty -r -m inner out '*END*' && print -r -- "$out"
        zpty -d inner
    """  # noqa: E501
    return re.findall(r"<<(\S+?)>>", run(zsh, "-f", "-c", script).stdout)


@pytest.mark.parametrize("complete", [complete_in_bash, complete_in_fish, complete_in_zsh])
def test_completions_offer_public_commands_and_options(installed, complete):
    assert "status" in complete(installed, "fairlock st")
    assert "--keep-alive" in complete(installed, "fairlock run --keep")
    # `fairlock` alone is `fairlock serve`.
    assert "--listen" in complete(installed, "fairlock --lis")

    # `fairlock run-watchdog` is internal.
    candidates = complete(installed, "fairlock ru")
    assert "run" in candidates
    assert "run-watchdog" not in candidates


def test_custom_prefix_prints_systemd_hint(tmp_path):
    """systemd finds the unit by itself only under /usr and /usr/local."""
    env = {"DESTDIR": str(tmp_path), "BINARY": str(BINARY)}
    output = succeed(PACKAGING / "install.sh", "/opt/fairlock", env=env)
    assert "systemctl link /opt/fairlock/lib/systemd/system/fairlock.service" in output

    output = succeed(PACKAGING / "install.sh", "/usr/local", env=env)
    assert "systemctl link" not in output


def test_user_install_skips_system_files(tmp_path):
    """Covers a prefix under $HOME and a non-root user, simulated with a fake `id`."""
    path = path_with_fakes(tmp_path / "tools", id="echo 1000")

    for prefix, env in [
        (tmp_path / "home/.local", {"HOME": str(tmp_path / "home")}),
        (tmp_path / "opt", {"HOME": "/nonexistent", "PATH": path}),
    ]:
        output = succeed(
            PACKAGING / "install.sh",
            f"--prefix={prefix}",
            env={"DESTDIR": "", "BINARY": str(BINARY), **env},
        )
        assert f"installed to {prefix}, without the systemd unit" in output
        assert (prefix / "bin/fairlock").exists()
        assert (prefix / "share/doc/fairlock/fairlock.sample.toml").exists()
        assert not (prefix / "lib").exists()


def test_macos_install_skips_system_files(tmp_path):
    """Simulates its `uname`, and its `install`, which lacks GNU's -t and -D."""
    reject_gnu_options = 'case " $* " in *" -t "* | *" -D "*) exit 64 ;; esac'
    install = f'{reject_gnu_options}\nexec {shutil.which("install")} "$@"'
    path = path_with_fakes(tmp_path / "tools", uname="echo Darwin", install=install)

    root = tmp_path / "root"
    env = {"DESTDIR": str(root), "BINARY": str(BINARY), "PATH": path}
    succeed(PACKAGING / "install.sh", "/usr/local", env=env)

    assert (root / "usr/local/share/doc/fairlock/docs/semantics.md").exists()
    assert not (root / "usr/local/lib").exists()
    assert not (root / "etc").exists()


@pytest.mark.parametrize(
    "arguments",
    [
        ["help"],
        ["relative/path"],
        [""],
        ["--frobnicate"],
        ["--prefix=x"],
        ["--prefix", "/x"],
        ["/x", "/y"],
    ],
)
def test_invalid_arguments_print_usage_and_install_nothing(tmp_path, arguments):
    done = run(
        PACKAGING / "install.sh",
        *arguments,
        env={"DESTDIR": str(tmp_path), "BINARY": str(BINARY)},
        cwd=tmp_path,
    )
    assert (done.returncode, done.stdout) == (EXIT_USAGE, "")
    assert "packaging/install.sh" in done.stderr
    assert not list(tmp_path.iterdir())
