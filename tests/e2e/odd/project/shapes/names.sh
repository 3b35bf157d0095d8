# Makes files of unusual names below the folder $1.
mkdir -p "$1/with space/ two  spaces " "$1/-dash"
echo space >"$1/with space/ two  spaces /file name.txt"
echo accents >"$1/größe 文字.txt"
echo dash >"$1/-dash/--file"
echo symbols >"$1/+,=@%#!~;&'()[]{}.txt"
