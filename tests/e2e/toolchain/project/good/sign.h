int sign(int n);
