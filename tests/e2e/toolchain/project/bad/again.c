int plain = 2;
