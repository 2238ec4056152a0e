"""Stands in for `test/service.py` of kafka-python, which its source package lacks. The broker is already running."""


class ExternalService:
    def __init__(self, host, port):
        self.host = host
        self.port = port

    def open(self):
        pass

    def close(self):
        pass

    def dump_logs(self):
        pass


SpawnedService = None
