"""Which endpoint the AWS variables and files select. Signing a URL shows it, and sends nothing."""

import os
from datetime import timedelta

import botocore.session
import obstore
import pytest

from timeball.client.store.bucket_options import BucketOptions

RIGHT, WRONG = "http://127.0.0.1:1", "http://127.0.0.1:2"
AMAZON = "https://s3.us-east-1.amazonaws.com"
KEYS = "aws_access_key_id = from-file\naws_secret_access_key = secret\n"
SERVICES = f"services = own\n[services own]\ns3 =\n  endpoint_url = {RIGHT}\n"
OTHER = f"endpoint_url = {WRONG}\n"
SIGNED = {"AWS_ACCESS_KEY_ID": "from-variable", "AWS_SECRET_ACCESS_KEY": "secret"}
WORK, IGNORE = {"AWS_PROFILE": "work"}, {"AWS_IGNORE_CONFIGURED_ENDPOINT_URLS": "true"}


@pytest.fixture
def open_bucket(monkeypatch, tmp_path):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", WRONG)  # obstore ignores the variable above
    (tmp_path / ".aws").mkdir()

    def open_bucket(config, variables, file="config", **options):
        (tmp_path / ".aws" / file).write_text(config, "cp1252")
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        return BucketOptions("s3://values", options).open()

    return open_bucket


def endpoint_of(store):
    return obstore.sign(store, "GET", "key", timedelta(minutes=1)).partition("/values/key")[0]


@pytest.mark.parametrize(
    ("config", "variables", "file"),
    [
        (f"[profile work]\n{KEYS}{SERVICES}", WORK, "config"),
        (f"[profile work]\n{KEYS}{OTHER}{SERVICES}", WORK, "config"),
        (f"[default]\n{OTHER}[profile work]\n{SERVICES}", WORK | SIGNED, "config"),
        (f'[profile "a b"]\n{SERVICES}', {"AWS_DEFAULT_PROFILE": "a b"} | SIGNED, "config"),
        (f"[default]\n{KEYS}{SERVICES}", {}, "config"),
        (f"[profile default]\nendpoint_url = {RIGHT}", SIGNED, "config"),
        (f"[default]\n{SERVICES}", {"AWS_CONFIG_FILE": "~/.aws/other"} | SIGNED, "other"),
        (f"[work]\nendpoint_url = {RIGHT}", WORK | SIGNED, "credentials"),
        (f"[default]\n{SERVICES}", {"AWS_ENDPOINT_URL": ""} | SIGNED, "config"),
        (f"[default]\n{OTHER}", {"AWS_ENDPOINT_URL": RIGHT} | SIGNED, "config"),
        ("", {"AWS_ENDPOINT_URL": WRONG, "AWS_ENDPOINT_URL_S3": RIGHT} | SIGNED, "config"),
    ],
)
def test_bucket_has_the_same_endpoint_as_in_boto3(open_bucket, config, variables, file):
    assert endpoint_of(open_bucket(config, variables, file)) == RIGHT
    assert botocore.session.Session().create_client("s3").meta.endpoint_url == RIGHT


@pytest.mark.parametrize(
    ("config", "variables", "options", "endpoint"),
    [
        (f"[default]\n{SERVICES}", {}, {}, RIGHT),
        (f"[default]\n{OTHER}use_fips_endpoint = true", {}, {"endpoint": RIGHT}, RIGHT),
        ("", IGNORE | {"AWS_ENDPOINT_URL": WRONG}, {"endpoint_url": RIGHT}, RIGHT),
        (f"[default]\n{OTHER}", IGNORE, {}, AMAZON),
        (f"[default]\n{OTHER}ignore_configured_endpoint_urls = true", {}, {}, AMAZON),
        (f"[default]\n{SERVICES.replace('s3', 'sqs')}[profile work]\n{OTHER}", {}, {}, AMAZON),
        ("[default]\nuse_fips_endpoint = true", {"AWS_USE_FIPS_ENDPOINT": "false"}, {}, AMAZON),
        ("[profile work]\nregion = eu-west-1", WORK, {}, AMAZON.replace("us-east", "eu-west")),
        ("", {"AWS_REGION": "cn-north-1"}, {}, "https://s3.cn-north-1.amazonaws.com.cn"),
        ("", {"AWS_REGION": "us-west-2"}, {"aws_region": "us-east-1"}, AMAZON),
        ("", {"AWS_USE_DUALSTACK_ENDPOINT": "true"}, {}, AMAZON.replace("s3", "s3.dualstack")),
        ("", {"AWS_ENDPOINT": RIGHT}, {}, RIGHT),
        ("", {"AWS_ENDPOINT": WRONG, "AWS_ENDPOINT_URL": RIGHT}, {}, RIGHT),
        ("", IGNORE | {"AWS_ENDPOINT_URL": WRONG}, {}, AMAZON),
    ],
)
def test_url_variables_and_profile_choose_the_endpoint(
    open_bucket, config, variables, options, endpoint
):
    assert endpoint_of(open_bucket(config, variables | SIGNED, **options)) == endpoint


@pytest.mark.parametrize(
    ("config", "variables", "named"),
    [
        ("[default]\nservices = missing", {}, "missing"),
        ("[default]\nuse_fips_endpoint = true", {}, "use_fips_endpoint"),
        ("", {"AWS_USE_FIPS_ENDPOINT": "true", "AWS_REGION": "us-gov-west-1"}, "FIPS"),
        ("", {"AWS_USE_FIPS_ENDPOINT": "true", "AWS_USE_DUALSTACK_ENDPOINT": "true"}, "FIPS"),
        (f"[default]\n{OTHER}ca_bundle = /missing.pem", {}, "ca_bundle"),
        (f"[profile wrok]\n{OTHER}", WORK, r"profile \(work\)"),
        ("[default]\nsecret", {}, ".aws/config"),
        ("", IGNORE | {"AWS_ENDPOINT_URL_S3": WRONG}, "AWS_ENDPOINT_URL_S3"),
        ("", {"AWS_ENDPOINT_URL_S3": ""}, "AWS_ENDPOINT_URL_S3"),
    ],
)
def test_endpoint_setting_that_cannot_be_followed_is_named(open_bucket, config, variables, named):
    with pytest.raises(ValueError, match=named) as raised:
        open_bucket(config, variables | SIGNED)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("variables", "options", "key"),
    [
        ({}, {}, "from-file"),
        (SIGNED, {}, "from-variable"),
        (SIGNED, {"profile": "default"}, "from-file"),
        (SIGNED, {"access_key_id": "from-url", "secret_access_key": "secret"}, "from-url"),
    ],
)
def test_credentials_of_the_url_precede_variables_and_files(open_bucket, variables, options, key):
    store = open_bucket(f"[default]\n{KEYS}{SERVICES}", variables, **options)
    assert f"Credential={key}%2F" in obstore.sign(store, "GET", "key", timedelta(minutes=1))


def test_missing_credentials_are_named_at_the_first_use(open_bucket):
    store = open_bucket(f"[default]\n{SERVICES}", {})
    with pytest.raises(Exception, match="no AWS credentials"):
        endpoint_of(store)


def test_standard_host_has_the_buckets_name_on_request(open_bucket):
    store = open_bucket("", SIGNED, virtual_hosted_style_request="true")
    assert endpoint_of(store).startswith("https://values.s3.us-east-1.amazonaws.com/key?")
