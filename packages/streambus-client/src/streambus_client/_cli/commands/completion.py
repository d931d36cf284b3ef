"""``streambus completion``: have bash, zsh or fish complete commands, options and topics.

The completion scripts run ``streambus --complete LINE`` for each press of Tab; see ``_candidates``.
"""

import os
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from streambus_client._cli._runner import print_message
from streambus_client.runtime.paths import exists
from streambus_client.runtime.terminal import write_data

_BASH = r"""# Tab completion of streambus for bash
_streambus() {
    local IFS=$'\n'
    COMPREPLY=($(streambus --complete "${COMP_LINE:0:COMP_POINT}" 2>/dev/null))
    COMPREPLY=("${COMPREPLY[@]%%$'\t'*}")
}
complete -o bashdefault -o default -F _streambus streambus
"""

_ZSH = r"""#compdef streambus
# Tab completion of streambus for zsh
_streambus() {
    local line
    local -a values texts
    for line in "${(@f)$(streambus --complete "${(j: :)words[1,CURRENT]}" 2>/dev/null)}"; do
        [[ -n $line ]] || continue
        values+=("${line%%$'\t'*}")
        texts+=("${line/$'\t'/  }")
    done
    if (( $#values )); then compadd -l -d texts -a values; else _files; fi
}
(( $+functions[compdef] )) || { autoload -Uz compinit && compinit }
compdef _streambus streambus
"""

_FISH = r"""# Tab completion of streambus for fish
function __streambus_complete
    set -l found (streambus --complete (commandline -cp | string collect) 2>/dev/null)
    if test (count $found) -gt 0
        printf '%s\n' $found
    else
        __fish_complete_path (commandline -ct)
    end
end
complete -c streambus -f -a '(__streambus_complete)'
"""


class Shell(StrEnum):
    """A shell for which a completion script exists."""

    bash = "bash"
    zsh = "zsh"
    fish = "fish"


SCRIPTS = {Shell.bash: _BASH, Shell.zsh: _ZSH, Shell.fish: _FISH}


def completion(
    shell: Annotated[
        Shell | None,
        typer.Argument(metavar="bash|zsh|fish", help="The shell to set up. [your login shell]"),
    ] = None,
    install: Annotated[
        bool, typer.Option("--install", help="Load the script in every new shell.")
    ] = False,
) -> None:
    """Set up tab completion of commands, options and topics.

    Prints the script; --install writes it where the shell finds it.
    """
    chosen = shell or _login_shell()
    if not install:
        write_data(SCRIPTS[chosen])
        return
    data = Path(os.environ.get("XDG_DATA_HOME") or _home() / ".local" / "share")
    settings = Path(os.environ.get("XDG_CONFIG_HOME") or _home() / ".config")
    path = data / "streambus" / f"completion.{chosen.value}"
    if chosen is Shell.fish:
        path = settings / "fish" / "completions" / "streambus.fish"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(SCRIPTS[chosen], encoding="utf-8")
    print_message(f"wrote {path}")
    if chosen is not Shell.fish:  # fish loads that directory automatically
        home = os.environ.get("ZDOTDIR") if chosen is Shell.zsh else None
        _add_source_line(Path(home or _home()) / f".{chosen.value}rc", path)
    print_message("open a new terminal, and press Tab")


def _home() -> Path:
    try:
        return Path.home()
    except RuntimeError as error:
        problem = "this user has no home directory; set HOME"
        raise typer.BadParameter(problem, param_hint="--install") from error


def _login_shell() -> Shell:
    name = os.path.basename(os.environ.get("SHELL", ""))
    if name not in set(Shell):
        raise typer.BadParameter("name one of bash, zsh and fish", param_hint="SHELL")
    return Shell(name)


def _add_source_line(rc: Path, script: Path) -> None:
    """Add a line that loads the script to a shell's start-up file, unless it is already there."""
    line = f'source "{script}"\n'
    present = rc.read_text(encoding="utf-8", errors="replace") if exists(rc) else ""
    if line in present:
        return
    with rc.open("a", encoding="utf-8") as file:
        file.write(("" if present.endswith("\n") or not present else "\n") + line)
    print_message(f"added to {rc}: {line.strip()}")
