#!/usr/bin/env bash
# stack.sh NAME: does what tests of that stack need of a sandbox, and prints 42.
set -euo pipefail
export HOME=/tmp
cd /tmp

case $1 in
  java)
    cat >Test.java <<'END'
import java.net.*;
public class Test {
  public static void main(String[] arguments) throws Exception {
    var host = InetAddress.getLocalHost();
    new Socket(host, new ServerSocket(0, 1, host).getLocalPort()).close();
    java.nio.file.Files.createTempFile("test", "");
    System.out.println(System.getProperty("user.name").equals("build") ? 42 : 0);
  }
}
END
    javac Test.java
    java Test
    ;;
  python)
    /usr/bin/python3 -c '
import getpass, multiprocessing, multiprocessing.shared_memory
multiprocessing.shared_memory.SharedMemory(create=True, size=1 << 20).unlink()
with multiprocessing.Manager() as manager, multiprocessing.get_context("spawn").Pool(2) as pool:
    print(sum(pool.map(abs, manager.list([-40, -2]))) if getpass.getuser() == "build" else 0)'
    ;;
  node)
    PATH=$PATH:/usr/local/bin node -e '
const answer = require("child_process").execFileSync(process.execPath, ["-p", "42"]);
const server = require("http").createServer((_, response) => response.end(answer));
server.listen(0, () => fetch("http://localhost:" + server.address().port).then((it) => it.text()).then((text) => {
  process.stdout.write(text, () => process.exit(require("os").userInfo().uid - 1000));
}));'
    ;;
  go)
    cat >a_test.go <<'END'
package a
import ("net/http"; "net/http/httptest"; "testing")
func TestServer(t *testing.T) {
	if _, err := http.Get(httptest.NewServer(http.NotFoundHandler()).URL); err != nil { t.Fatal(err) }
}
END
    go test -vet=off a_test.go >&2 && echo 42
    ;;
  rust)
    echo '#[test] fn listens() { std::thread::spawn(|| std::net::TcpListener::bind("localhost:0")).join().unwrap().unwrap(); }' >a.rs
    rustc --test a.rs
    ./a >&2 && echo 42
    ;;
  postgresql)
    programs=("${POSTGRESQL_ROOT:-}"/usr/lib/postgresql/*/bin)
    "${programs[0]}/initdb" --no-sync data >&2
    "${programs[0]}/pg_ctl" -D data -o '-k /tmp' start >&2
    "${programs[0]}/pg_ctl" -D data stop >&2
    echo 'select 40 + 2' | "${programs[0]}/postgres" --single -D data postgres | grep -o '"42"' | tr -d '"'
    ;;
  bubblewrap)
    bwrap --unshare-all --ro-bind / / --tmpfs /tmp --dev /dev echo 42
    ;;
esac
