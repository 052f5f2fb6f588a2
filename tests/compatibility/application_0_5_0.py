"""application_0_4_0.py plus the features of release 0.5.0: writes that set or keep a TTL, and `ls`."""

from tests.compatibility.application_0_4_0 import RangesApplication

TTL_S = 86_400


class TtlApplication(RangesApplication):
    def _counter(self, **settings):
        prefix = f"app/{self._name}/"
        key = f"{prefix}counters/requests"
        with self._connect(**settings) as kv:
            for expected in self._increments:
                assert kv.incr(key, ttl_s=TTL_S) == expected
                kv.cas(key, str(expected), str(expected), keep_ttl=True)
                assert 0 < kv.get(key).ttl_s <= TTL_S
                assert list(kv.ls(prefix)) == [f"{prefix}counters/".encode()]
                yield


if __name__ == "__main__":
    TtlApplication.main()
