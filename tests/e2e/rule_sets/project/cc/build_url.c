const char *url(void) { return "https://ci.example/api/builds"; }
