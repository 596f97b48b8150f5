class RayError(Exception):
    pass


class AuthenticationError(RayError, ConnectionError):
    pass


class ActorDiedError(RayError):
    pass


class ActorUnavailableError(RayError):
    pass


class GetTimeoutError(RayError, TimeoutError):
    pass
