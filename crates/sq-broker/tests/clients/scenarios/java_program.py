"""Java applications in `programs/`."""

from dataclasses import dataclass

from suite import maven
from suite.clients import HERE

from .stage import Program, Stage


@dataclass(frozen=True)
class JavaProgram:
    name: str
    main_class: str
    artifacts: tuple[str, ...]
    flags: tuple[str, ...] = ()

    def install(self) -> str:
        """Fetches and compiles what is missing. Returns the class path."""
        source = HERE / "programs" / f"{self.main_class}.java"
        return maven.compile_program([source], maven.fetch(self.name, self.artifacts))

    def start(self, stage: Stage, *arguments: object) -> Program:
        """The program's first argument is the bootstrap address."""
        # After SIGKILL, unpacked native libraries stay in the temporary directory.
        flags = ("-Xmx1g", f"-Djava.io.tmpdir={stage.directory}", "-Dorg.slf4j.simpleLogger.showDateTime=true")
        java = (*maven.JAVA, *flags, *self.flags, "-cp", self.install())
        return stage.start(self.name, *java, self.main_class, stage.bootstrap, *arguments)
