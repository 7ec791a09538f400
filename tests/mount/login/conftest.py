from tests.mount.run.conftest import site as site
