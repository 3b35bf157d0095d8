class Main {
  public static void main(String[] arguments) {
    System.out.println(BuildUrl.get());
    System.exit(arguments.length);
  }
}
