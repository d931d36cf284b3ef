"""The examples of docs/kafka/engines.md, and the engines that run them.

``hatch run fetch-engines`` fetches ClickHouse into the cache, and with ``STREAMBUS_TEST_FULL=1``
also Spark and Flink. Without them the tests are skipped, except under ``hatch run kafka:test``,
which fetches them itself.
"""

import os
import re
import sys
from functools import partial
from types import SimpleNamespace

import pytest

from tests.kafka.conftest import EXAMPLES, JAVA_LOGIN, PASSWORD
from tests.repository.conftest import ROOT
from tests.repository.test_guides import ADDRESS
from tests.support.kafka import FRUGAL_JVM, KafkaMissingError, jars_of, jars_with, python_with
from tests.support.slices import sliced
from tests.support.teams import with_login

GUIDE = (ROOT / "docs/kafka/engines.md").read_text(encoding="utf-8")
SPARK_PACKAGE = re.search(r'"spark.jars.packages", "(.*?)"', GUIDE)
ZONE = "TZ=Europe/Berlin"  # under UTC, a time that is read in the wrong zone would still be equal


def blocks(heading, language):
    section = GUIDE.split(f"\n## {heading}\n")[1].partition("\n## ")[0]
    return re.findall(rf"^```{language}\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)


def replaced(text, old, new):
    assert old in text, f"the guide no longer has {old}"
    return text.replace(old, new)


def prepare_topics(site, partitioner="murmur2"):
    """Run the guide's first program, and return its variables."""
    source = replaced(blocks("Prepare the topics", "python")[0], ADDRESS, site.native[0])
    names = {"__name__": __name__}
    source = replaced(source, '"murmur2"', repr(partitioner))
    exec(with_login(source) if site.team else source, names)
    return SimpleNamespace(**names)


ENGINES = {
    "Spark": lambda: (
        jars_with(SPARK_PACKAGE[1]),
        python_with(f"pyspark=={SPARK_PACKAGE[1].rpartition(':')[2]}"),
    ),
    "Flink": partial(jars_of, EXAMPLES / "flink/pom.xml"),
    "ClickHouse": partial(python_with, "chdb==4.6.0"),
}


def installed(engine):
    try:
        return ENGINES[engine]()
    except KafkaMissingError as missing:
        pytest.skip(f"{engine} needs hatch run fetch-engines: {missing}")


def start_spark(site):
    jars, library = installed("Spark")
    source = replaced(blocks("Spark", "python")[0], ADDRESS, site.kafka)
    source = replaced(source, SPARK_PACKAGE[0], f'"spark.jars", "{jars}/*.jar"')
    if site.team:
        login = {f"kafka.{name}": value for name, value in JAVA_LOGIN.items()}
        source = replaced(source, "KAFKA = ", f"KAFKA = {login} | ")
    (site.folder / "job.py").write_text(source)
    options = f"JAVA_TOOL_OPTIONS={' '.join(FRUGAL_JVM)} -Djava.io.tmpdir={site.folder}"
    variables = ZONE, options, "SPARK_LOCAL_IP=127.0.0.1", f"PYTHONPATH={library}"
    home = f"SPARK_HOME={library}/pyspark", f"PYSPARK_PYTHON={sys.executable}"
    return site.start("env", *variables, *home, sys.executable, "job.py")


def start_flink(site, sql, *checkpoint):
    if site.team:
        login = "".join(f"'properties.{name}' = '{value}', " for name, value in JAVA_LOGIN.items())
        sql = replaced(sql, "'connector' =", f"{login}'connector' =")
    (site.folder / "job.sql").write_text(replaced(sql, ADDRESS, site.kafka))
    options = f"-Djava.io.tmpdir={site.folder}", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"
    java = "java", *FRUGAL_JVM, *options, "-cp", f"{installed('Flink')}/*"
    return site.start("env", ZONE, *java, EXAMPLES / "flink/RunSql.java", "job.sql", *checkpoint)


CLICKHOUSE = """
import sys, time
from chdb.session import Session

tables, step = sys.argv[1:]
with Session("clickhouse") as session:
    session.query(tables)
    session.query("set date_time_output_format = 'iso', output_format_json_quote_decimals = 1")
    while True:
        rows = str(session.query(step, "JSONEachRow")).split("\\n")[:-1]
        print(f'{{"name":"table","rows":[{",".join(rows)}]}}', flush=True)
        time.sleep(0.5)
"""


def start_clickhouse(site):
    """Repeat the guide's second block. Each result of its query is an event ``table``."""
    tables, step = blocks("ClickHouse", "sql")
    login = (
        "kafka_security_protocol = 'sasl_plaintext', kafka_sasl_mechanism = 'PLAIN',"
        f" kafka_sasl_username = 'team', kafka_sasl_password = '{PASSWORD}',"
    )
    tables = replaced(tables, "\nsettings", f"\nsettings {login}")
    python = f"PYTHONPATH={installed('ClickHouse')}", "PYTHONUTF8=1", sys.executable
    return site.start(
        "env", ZONE, *python, "-c", CLICKHOUSE, replaced(tables, ADDRESS, site.kafka), step
    )


if __name__ == "__main__":
    os.environ["STREAMBUS_TEST_KAFKA"] = "1"
    for name in sliced(ci=["ClickHouse"], full=ENGINES):
        try:
            ENGINES[name]()
        except KafkaMissingError as error:
            print(f"{name}: its test will be SKIPPED: {error}")
