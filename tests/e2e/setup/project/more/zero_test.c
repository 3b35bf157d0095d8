int zero(void);

int main(void) { return zero(); }
