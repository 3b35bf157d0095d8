struct [[clang::capability("mutex")]] Mutex {} mutex;
int count __attribute__((guarded_by(mutex)));

void reset() { count = 0; }
