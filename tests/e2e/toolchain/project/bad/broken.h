Unknown make();
