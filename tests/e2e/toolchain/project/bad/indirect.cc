#include "good/sign.h"
