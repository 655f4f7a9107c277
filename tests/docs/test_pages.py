"""Checks that everything the documentation refers to exists, in the sources and in the book."""

import re
import subprocess
import tomllib
from urllib.parse import unquote, urlsplit

import pytest

from conftest import CODE_BLOCK, ROOT

PAGES = subprocess.check_output(
    ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.md"], cwd=ROOT, text=True
).splitlines()
# In the book, each of these chapters is the README in that directory.
GUIDES = {
    "python": "bindings/python",
    "node": "bindings/node",
    "go": "bindings/go",
    "java": "bindings/java",
    "rust": "core",
    "c": "bindings/c",
}
# A text from the API reference of each language, in the order of the links in docs/api.md.
API_REFERENCES = {
    "python": 'id="AsyncLock.token"',
    "node": "Client.html",
    "go": "func (c *Client) Do(",
    "java": "FairlockClient.html",
    "rust": "struct.Server.html",
    "c": "fairlock_acquire",
}
# A citation of a page in API documentation, with the titles of any sections before or after it.
CITATION = re.compile(
    r'((?:"[A-Z][^"]*",? (?:and |under |in ))*)'  # "Leases" and "Durability" in
    r"`?(docs/[\w/-]+\.md)`?"  # docs/semantics.md
    r'(, "[A-Z][^"]*")?'  # , "Leases"
)
# Building the book compiles the API references. This only ends a build that hangs, in seconds.
BOOK_TIMEOUT = 1200


def prose(path):
    """Return a page's text without its code blocks."""
    return CODE_BLOCK.sub("", path.read_text())


def links(path):
    """Return the targets of a page's inline links and link definitions."""
    text = re.sub(r"`[^`\n]*`", "code", prose(path))
    inline = re.findall(r"\]\(([^)\s]+)", text)
    defined = re.findall(r"^\[[^]^]+\]: (\S+)", text, re.M)
    return inline + defined


def anchors(path):
    """Return the fragments that link to a page's headings."""
    headings = re.findall(r"^#+ (.+)", prose(path), re.M)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def resolves(page, link):
    """Return whether a link's file and section exist. External links are not checked."""
    url = urlsplit(link)
    if url.scheme:
        return True
    target = page.parent / unquote(url.path) if url.path else page
    if not target.exists():
        return False
    return not url.fragment or target.suffix != ".md" or url.fragment in anchors(target)


@pytest.mark.parametrize("page", PAGES)
def test_relative_links_resolve(page):
    broken = [link for link in links(ROOT / page) if not resolves(ROOT / page, link)]
    assert not broken


@pytest.mark.parametrize(
    "page", ["core", "server", "bindings/python", "bindings/node", "bindings/go", "bindings/java"]
)
def test_published_readme_has_absolute_links(page):
    """A registry shows the README without the files around it."""
    urls = [urlsplit(link) for link in links(ROOT / page / "README.md")]
    assert [url.path for url in urls if url.path and not url.scheme] == []
    assert any(url.path.endswith("/tree/main/docs") for url in urls), "no link to the guides"


def test_c_readme_links_to_packaged_files():
    """A link to any other part of the repository would be broken in the C package."""
    packaged = ("#", "http", "include/", "../../docs/", "../../examples/c")
    urls = links(ROOT / "bindings/c/README.md")
    assert urls
    assert [url for url in urls if not url.startswith(packaged)] == []


def test_packaged_guides_link_only_to_each_other():
    """Packages include docs/ without the rest of the repository."""
    for page in ROOT.glob("docs/**/*.md"):
        # These pages only point to the README that replaces them in the book.
        if page.stem in GUIDES:
            assert links(page) == [f"../{GUIDES[page.stem]}/README.md"]
            continue

        for url in map(urlsplit, links(page)):
            assert url.scheme or (page.parent / url.path).resolve().is_relative_to(ROOT / "docs")


def citations(source):
    """Yield each page that a source file cites, and the titles of the cited sections."""
    # Join the lines of comments, because a citation may wrap.
    text = re.sub(r"\s*\n\s*(//[/!]?|\*|#)? *", " ", (ROOT / source).read_text())
    for before, page, after in CITATION.findall(text):
        yield page, re.findall(r'"([^"]+)"', before + after)


def test_cited_pages_and_sections_exist():
    command = ["git", "grep", "-l", "docs/", "--", "core", "server", "bindings"]
    sources = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()

    broken = []
    sections_checked = 0
    for source in sources:
        for page, sections in citations(source):
            if not (ROOT / page).is_file():
                broken.append(f"{source}: {page}")
                continue

            for section in sections:
                sections_checked += 1
                anchor = section.lower().replace("'", "").replace(" ", "-")
                if not resolves(ROOT / page, "#" + anchor):
                    broken.append(f'{source}: "{section}" in {page}')

    assert sections_checked > 0
    assert not broken


def test_guarantees_name_existing_suites_and_mutants():
    # A guarantee is a row that starts in bold. Its last two columns list the suites and mutants.
    rows = re.findall(r"^\| \*\*.*\|(.*)\|(.*)\|$", prose(ROOT / "docs/guarantees.md"), re.M)
    assert rows

    runner = (ROOT / "tests/runner/suites.sh").read_text()
    for suites, mutants in rows:
        for suite in suites.split(","):
            assert f"\nsuite_{suite.strip(' `')}()" in runner
        for mutant in mutants.split(","):
            assert (ROOT / f"tests/mutants/{mutant.strip(' `')}.patch").is_file()


def test_summary_lists_every_page():
    pages = {path.relative_to(ROOT / "docs").as_posix() for path in ROOT.glob("docs/**/*.md")}
    assert set(links(ROOT / "docs/SUMMARY.md")) == pages - {"SUMMARY.md"}


@pytest.fixture(scope="module")
def book(tmp_path_factory):
    """The directory of the book, which must build without a warning."""
    directory = tmp_path_factory.mktemp("book")
    command = [ROOT / "packaging/build-docs", directory]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert "WARN" not in result.stderr, result.stderr
    return directory


def resolves_in_book(page, link):
    """Like `resolves`, for a page of HTML."""
    url = urlsplit(link)
    if url.scheme:
        return True
    target = page.parent / url.path if url.path else page
    if not target.is_file():
        return False
    return not url.fragment or f'id="{url.fragment}"' in target.read_text()


@pytest.mark.timeout(BOOK_TIMEOUT)
class TestBook:
    def test_relative_links_resolve(self, book):
        broken = []
        for chapter in links(ROOT / "docs/SUMMARY.md"):
            page = (book / chapter).with_suffix(".html")
            for link in re.findall(r'<a [^>]*href="([^"]+)"', page.read_text()):
                if not resolves_in_book(page, link):
                    broken.append(f"{chapter}: {link}")
        assert not broken

    @pytest.mark.parametrize("chapter", GUIDES)
    def test_guide_is_the_readme(self, book, chapter):
        html = (book / f"{chapter}.html").read_text()
        ids = set(re.findall('id="(.*?)"', html))
        assert anchors(ROOT / GUIDES[chapter] / "README.md") <= ids

        # Every README links to the fencing guide. That link must now lead to the book's chapter.
        content = html.split("<main>")[1].split("</main>")[0]
        assert 'href="fencing.html"' in content

    def test_api_references_are_built_and_link_back_to_the_guides(self, book):
        references = re.findall(r'href="(api/[^"]+)"', (book / "api.html").read_text())
        for reference, text in zip(references, API_REFERENCES.values(), strict=True):
            assert text in (book / reference).read_text(), reference

        # The references' links back to the guides resolve.
        for language in ("python", "node", "rust"):
            cited = {
                page.parent / target
                for page in book.glob(f"api/{language}/**/*.html")
                for target in re.findall(r'href="([^"]+)">docs/', page.read_text())
            }
            assert cited, language
            assert all(target.is_file() for target in cited), language


@pytest.mark.parametrize(
    "page", ["docs/architecture.md", "core/session/README.md", "tests/README.md"]
)
def test_architecture_paths_exist(page):
    text = (ROOT / page).read_text()
    paths = re.findall(r"`((?:core|server|bindings|tests)/[^` ]+)[^`]*`", text)
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_git_installation_names_existing_packages() -> None:
    readme = (ROOT / "README.md").read_text()
    workspace = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]
    repository = re.escape(workspace["package"]["repository"])

    [crate] = re.findall(rf"^cargo install --locked --git {repository} (\S+)$", readme, re.M)
    server = tomllib.loads((ROOT / "server/Cargo.toml").read_text())
    assert crate == server["package"]["name"]

    [directory] = re.findall(rf'^pip install "git\+{repository}#subdirectory=(\S+)"$', readme, re.M)
    client = tomllib.loads((ROOT / directory / "pyproject.toml").read_text())
    assert client["project"]["name"] == "fairlock"
