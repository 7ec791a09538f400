from tests.deploy.platforms.training.team import team

__all__ = ["team"]
