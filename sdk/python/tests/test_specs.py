"""Service specifications."""

import pytest

import rialto


def test_options_become_fields_of_the_api():
    service = rialto.service(
        "web:1",
        ["serve"],
        cpus=0.5,
        memory="1.5GiB",
        resources={"gpu": 1},
        ports={80: 8080},
        constraints=["node.labels.disk == ssd | nvme", "node.hostname!=m1"],
        spec={"limits": {"pids": 9}},
    )
    assert service["reservations"] == {"cpu_millis": 500, "memory_bytes": 3 << 29, "gpu": 1}
    assert service["limits"] == {"cpu_millis": 500, "memory_bytes": 3 << 29, "pids": 9}
    assert service["ports"] == [{"container": 80, "host": 8080, "protocol": "tcp"}]
    assert service["constraints"] == [
        {"label": "disk", "equal": True, "values": ["ssd", "nvme"]},
        {"label": None, "equal": False, "values": ["m1"]},
    ]


@pytest.mark.parametrize("memory", ["2g", "2GB", "2Gi", "2 GiB", 2 << 30])
def test_sizes_are_powers_of_1024(memory):
    assert rialto.service("web:1", memory=memory)["limits"] == {"memory_bytes": 2 << 30}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"memory": "12 apples"}, "invalid size"),
        ({"memory": 0}, "invalid size"),
        ({"cpus": float("nan")}, "at least 0.01"),
        ({"constraints": ["disk = ssd"]}, "invalid constraint"),
        ({"tier": "idle"}, "invalid tier"),
        ({"command": "sleep 1"}, "list of strings"),
        ({"cpu": 1}, "unknown option 'cpu'"),
    ],
)
def test_bad_options_are_explained(options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        rialto.service("host", **options)
