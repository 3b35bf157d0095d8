class BuildUrl {
  static String get() {
    return "https://ci.example/api/builds";
  }
}
