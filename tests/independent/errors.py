"""How a reader refuses a volume."""


class Wrong(Exception):
    """The volume breaks a rule of the format."""


def demand(condition: object, what: str) -> None:
    """Raises `Wrong` unless the condition holds."""
    if not condition:
        raise Wrong(what)
