extern const char edited[];

int main(void) { return edited[0] == 0; }
