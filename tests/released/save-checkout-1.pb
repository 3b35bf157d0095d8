

_SA‹urþ¯¥v¦R.œcheckoutcheckout/lib