"""Reports of other projects' tests are compared test by test."""

from benchmarks.compatibility.__main__ import main

REPORT = """<testsuites><testsuite>
<testcase classname="a" name="passes"/>
<testcase classname="a" name="is skipped"><skipped message="no GPU"/></testcase>
<testcase classname="a" name="fails">{failure}</testcase>
<testcase classname="a" name="fails always"><failure message="broken"/></testcase>
<testcase classname="a" name="fails after it"/>{error}
</testsuite></testsuites>"""


def test_only_new_failures_are_listed(tmp_path, capsys):
    failure = '<failure message="AssertionError: 1 == 2&#10;more"/>'
    error = '<testcase classname="a" name="fails after it"><error message="left a thread"/></testcase>'
    (tmp_path / "stock.xml").write_text(REPORT.format(failure="", error=""))
    (tmp_path / "ours.xml").write_text(REPORT.format(failure=failure, error=error))
    reports = [str(tmp_path / "stock.xml"), str(tmp_path / "ours.xml")]
    assert main(reports) == 1
    assert capsys.readouterr().out.splitlines() == [
        "a.fails",
        "    AssertionError: 1 == 2",
        "a.fails after it",
        "    left a thread",
        "1 tests pass with both, 2 only with the defaults.",
    ]
    assert main([reports[0], reports[0]]) == 0
