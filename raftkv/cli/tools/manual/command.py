"""The command `raftkv manual`. It must not read the settings file, which the user may be trying to fix."""

import json
import os
import re
import shutil
import subprocess
from contextlib import suppress

import click
from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.markdown import Markdown, TableElement
from rich.table import Column, Table
from rich.theme import Theme

from raftkv.cli import interrupts
from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.shell.output import LESS_OPTIONS, find_pager
from raftkv.cli.tools.manual import pages

_OUTPUTS = click.Choice(["plain", "json", "table"], case_sensitive=False)
_CODE = "\ue000"  # stands in for a code block, because rich would wrap a long command into what looks like two
_THEME = Theme({"markdown.code": "cyan", "markdown.link": "underline", "markdown.link_url": "dim"})


class _PageName(click.Choice[str]):
    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> str:
        return value.lower()  # the choices are for shell completion; `pages.find` accepts other spellings too


@click.command()
@click.argument("page", default="", metavar="[PAGE]", type=_PageName(list(pages.PATHS)))
@click.option("-s", "--search", metavar="TEXT", help="List the lines that contain TEXT, in any case; exit 1 if none.")
@click.option("-o", "--output", type=_OUTPUTS, help="json prints one object; table, the default on terminals, renders.")
def manual(page: str, search: str | None, output: str | None) -> None:
    """Read or search the manual, or print a systemd unit, the alert rules or an example.

    \b
      raftkv manual                              list the pages and files
      raftkv manual contents                     the pages by reader, and common jobs
      raftkv manual recovery                     one page
      raftkv manual nodes#set-up                 one section
      raftkv manual --search 'no majority'       in all pages, or in PAGE
      raftkv manual alerts.yml > alerts.yml      an exact copy

    On a terminal, long pages go through $PAGER, or less by default. A pipe gets the Markdown source.
    """
    typed, _, anchor = page.partition("#")
    names = [pages.find(typed)] if page else list(pages.PATHS)
    result: dict[str, object]
    if page and search is None:
        text = "".join(section.text for section in pages.sections(names[0], anchor))
        rows, result = [], {"page": names[0], "text": text}
    elif search is None:
        rows = [(name, pages.sections(name)[0].title) for name in names]
        text, result = "", {"pages": [{"page": name, "title": title} for name, title in rows]}
    else:
        matches = [match for name in names for match in pages.search(search, name, anchor)]
        rows = [(f"{match['page']}#{match['anchor']}".rstrip("#"), match["line"]) for match in matches]
        text, result = "", {"matches": matches}
    is_rendered = output == "table" or (not output and os.isatty(1))
    if output == "json":
        click.echo(json.dumps(result))
    elif is_rendered and rows:
        table = Table(Column(overflow="fold", style="cyan"), Column(overflow="fold"), box=None, show_header=False)
        for row in rows:
            table.add_row(*row)
        _show(table, [])
    elif is_rendered and text and pages.PATHS[names[0]].endswith(".md"):
        _show(*_markdown(pages.PATHS[names[0]], text))
    else:
        click.echo((text or "".join(f"{name}\t{line}\n" for name, line in rows)).encode(), nl=False)
    if search is not None and not rows:
        raise LocalFailure(f"{page or 'the manual'} doesn't contain {search!r}")


class _FoldingTable(TableElement):
    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for table in super().__rich_console__(console, options):
            for column in table.columns if isinstance(table, Table) else ():
                column.overflow = "fold"  # by default, rich cuts off the words that don't fit
            yield table


def _markdown(path: str, text: str) -> tuple[Markdown, list[str]]:
    """Parse text of the page at `path`, and take out its code blocks. Links get the commands that open them."""
    markdown = Markdown(text, code_theme="ansi_dark", hyperlinks=False)
    markdown.elements["table_open"] = _FoldingTable
    names = {path: name for name, path in pages.PATHS.items()}
    for token in (child for block in markdown.parsed for child in block.children or ()):
        if token.type == "link_open" and ":" not in (link := str(token.attrs["href"])):
            file, mark, anchor = link.partition("#")
            name = names.get(target := os.path.normpath(f"{path}/../{file}") if file else path)
            token.attrs["href"] = f"raftkv manual {name}{mark}{anchor}" if name else f"{target} in the repository"
    code = [block.content for block in markdown.parsed if block.type == "fence"]
    for block in markdown.parsed:
        block.content = _CODE if block.type == "fence" else block.content
    return markdown, code


def _show(content: RenderableType, code: list[str]) -> None:
    """Print the content with its code blocks, through the pager if it is longer than the screen."""
    columns, lines = shutil.get_terminal_size()
    console = Console(width=max(columns, 20), height=lines, theme=_THEME, markup=False, emoji=False)
    with console.capture() as captured:
        console.print(content)
    coloured = click.style(r"\g<0>", fg="cyan") if console.color_system and not console.no_color else r"\g<0>"
    text = re.sub(f"(?m)^.*{_CODE}.*\n", lambda _: re.sub(".+", coloured, code.pop(0)), captured.get())
    if text.count("\n") >= lines and os.isatty(1) and (pager := find_pager(os.environ)):
        environment = {"MORE": "-f", **os.environ, "LESS": f"-R {os.environ.get('LESS', LESS_OPTIONS)}"}  # for colours
        with suppress(OSError), subprocess.Popen(pager, stdin=subprocess.PIPE, env=environment) as process:
            interrupts.ignore()  # Ctrl-C belongs to the pager, which must be able to restore the terminal
            process.communicate(text.encode(console.encoding, "replace"))
            return
    click.echo(text.encode(console.encoding, "replace"), nl=False)
