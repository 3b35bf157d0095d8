import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import javax.tools.ToolProvider;

/** javac as a persistent worker that speaks protobuf. Otherwise its one argument is @FILE. */
public final class Compiler {
  public static void main(String[] arguments) throws IOException {
    if (!arguments[0].equals("--persistent_worker")) {
      System.exit(compile(Files.readAllLines(Path.of(arguments[0].substring(1))), System.err));
    }
    for (int length; (length = readNumber(System.in)) >= 0; ) {
      var messages = new ByteArrayOutputStream();
      int code = compile(readArguments(new ByteArrayInputStream(System.in.readNBytes(length))), messages);
      var response = new ByteArrayOutputStream();
      response.write(new byte[] {0x08, (byte) code, 0x12});
      writeDelimited(messages, response);
      writeDelimited(response, System.out);
      System.out.flush();
    }
  }

  private static int compile(List<String> arguments, OutputStream messages) {
    return ToolProvider.getSystemJavaCompiler().run(null, messages, messages, arguments.toArray(String[]::new));
  }

  private static List<String> readArguments(InputStream request) throws IOException {
    var arguments = new ArrayList<String>();
    for (int tag; (tag = request.read()) >= 0; ) {
      byte[] value = request.readNBytes(readNumber(request));
      if (tag == 0x0a) {
        arguments.add(new String(value, StandardCharsets.UTF_8));
      }
    }
    return arguments;
  }

  /** A varint, or -1 at the end. */
  private static int readNumber(InputStream from) throws IOException {
    int first = from.read();
    return first < 0x80 ? first : first - 0x80 + (readNumber(from) << 7);
  }

  private static void writeDelimited(ByteArrayOutputStream message, OutputStream to) throws IOException {
    int rest = message.size();
    for (; rest >= 0x80; rest >>= 7) {
      to.write(rest | 0x80);
    }
    to.write(rest);
    message.writeTo(to);
  }
}
