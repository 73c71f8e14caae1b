"""Text written by others, such as a dataset's license, cannot control the terminal."""

from hydra_node.cli.console.output import Output


def test_control_characters_are_escaped(capsys):
    output, text = Output(as_json=False), "é\x1b]52;c;x\x07"
    output.note(text)
    output.details("dataset", {"license": text})
    output.table("datasets", ["license"], [[text]], "")
    assert capsys.readouterr().out.count(r"é\x1b]52;c;x\x07") == 3
